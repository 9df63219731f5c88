//! Tables in aligned columns. Control characters in cells and values are escaped, because clients choose many of them.

use crate::body::escaped_line;

/// How a column is aligned.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Align {
    Left,
    Right,
}

/// Rows under a header. Widths are counted in characters.
pub(crate) fn table<const N: usize>(columns: [(&str, Align); N], rows: &[[String; N]]) -> String {
    let header = columns.map(|(name, _)| name.to_owned());
    let rows: Vec<_> = rows
        .iter()
        .map(|row| row.each_ref().map(|cell| escaped_line(cell)))
        .collect();
    let mut widths = [0; N];
    for row in std::iter::once(&header).chain(&rows) {
        for (width, cell) in widths.iter_mut().zip(row) {
            *width = (*width).max(cell.chars().count());
        }
    }
    let mut text = String::new();
    for row in std::iter::once(&header).chain(&rows) {
        let mut line = String::new();
        for (n, cell) in row.iter().enumerate() {
            let width = widths[n];
            line.push_str(&match columns[n].1 {
                Align::Left => format!("{cell:<width$}  "),
                Align::Right => format!("{cell:>width$}  "),
            });
        }
        text.push_str(line.trim_end());
        text.push('\n');
    }
    text
}

/// Names and values, one pair per line.
pub(crate) fn pairs(pairs: &[(&str, String)]) -> String {
    let width = pairs
        .iter()
        .map(|(name, _)| name.chars().count())
        .max()
        .unwrap_or(0);
    pairs
        .iter()
        .map(|(name, value)| format!("{name:<width$}  {}\n", escaped_line(value)))
        .collect()
}

/// Breaks lines at 100 columns. A command in backticks stays on one line, so that it can be copied.
pub(crate) fn wrapped(text: &str) -> String {
    const COLUMNS: usize = 100;
    let mut wrapped = String::new();
    for line in text.lines() {
        let (mut is_quoted, mut column) = (false, 0);
        let words = line.split(|character| {
            is_quoted ^= character == '`';
            character == ' ' && !is_quoted
        });
        for word in words {
            let width = word.chars().count();
            match column {
                0 => {}
                _ if column + 1 + width > COLUMNS => (wrapped, column) = (wrapped + "\n", 0),
                _ => (wrapped, column) = (wrapped + " ", column + 1),
            }
            wrapped += word;
            column += width;
        }
        wrapped.push('\n');
    }
    wrapped
}

/// Indents every line by two spaces.
pub(crate) fn indented(text: &str) -> String {
    text.lines().map(|line| format!("  {line}\n")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn columns_line_up() {
        let rows = [
            ["jobs".to_owned(), "7".to_owned()],
            ["a-long-name".to_owned(), "12345".to_owned()],
        ];
        let text = table([("NAME", Align::Left), ("N", Align::Right)], &rows);
        assert_eq!(
            text,
            "NAME             N\njobs             7\na-long-name  12345\n"
        );
        assert_eq!(
            pairs(&[("a", "1".to_owned()), ("long", "2".to_owned())]),
            "a     1\nlong  2\n"
        );
    }
}
