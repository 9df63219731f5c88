//! Scales, lines and text for SVG charts.

mod scale;

use std::fmt::{self, Write as _};

pub(crate) use self::scale::{Linear, Logarithmic, round_step, ticks};

/// Displays a text inside an element or a quoted attribute.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Text<'a>(pub(crate) &'a str);

impl fmt::Display for Text<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.chars().try_for_each(|c| match c {
            '&' => f.write_str("&amp;"),
            '<' => f.write_str("&lt;"),
            '>' => f.write_str("&gt;"),
            '"' => f.write_str("&quot;"),
            '\'' => f.write_str("&#39;"),
            // HTML and XML cannot represent the other control characters.
            c if c.is_control() && c != '\n' && c != '\t' => f.write_char('\u{fffd}'),
            c => f.write_char(c),
        })
    }
}

/// A number with at most two decimals, and without trailing zeros.
#[must_use]
pub(crate) fn plain(value: f64) -> String {
    let text = format!("{value:.2}");
    text.trim_end_matches('0').trim_end_matches('.').to_owned()
}

/// The `d` attribute of a line through the points, with a gap at each `None`. With round line caps, an isolated point is a dot.
pub(crate) fn path(points: impl IntoIterator<Item = Option<(f64, f64)>>) -> String {
    let mut d = String::new();
    let mut is_drawing = false;
    for point in points {
        if let Some((x, y)) = point {
            let (x, y) = (plain(x), plain(y));
            let _ = match is_drawing {
                true => write!(d, "L{x} {y}"),
                false => write!(d, "M{x} {y}h0"),
            };
        }
        is_drawing = point.is_some();
    }
    d
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn markup_is_displayed_as_text() {
        assert_eq!(
            Text("<img src=x onerror=\"a('&')\">\u{1}").to_string(),
            "&lt;img src=x onerror=&quot;a(&#39;&amp;&#39;)&quot;&gt;\u{fffd}"
        );
    }

    #[test]
    fn a_gap_is_not_bridged() {
        let d = path([Some((33.0, 0.0)), Some((100.0, 0.5)), None, Some((233.0, 1000.0))]);
        assert_eq!(d, "M33 0h0L100 0.5M233 1000h0");
    }
}
