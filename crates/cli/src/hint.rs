//! Adds the current `--vhost` to the commands that hints and errors suggest.

use crate::exit::quoted;

/// Commands that concern the whole cluster.
const WITHOUT_VHOST: [&str; 7] = [
    "cluster",
    "connections",
    "dev",
    "placement",
    "serve",
    "user",
    "vhost",
];

/// ` --vhost NAME`, or nothing if no vhost was given.
pub(crate) fn vhost_flag(vhost: Option<&str>) -> String {
    match vhost {
        None => String::new(),
        Some(vhost) if vhost.starts_with('-') => format!(" --vhost={}", quoted(vhost)),
        Some(vhost) => format!(" --vhost {}", quoted(vhost)),
    }
}

/// Adds the vhost to each `quorate …` between backticks in a text.
pub(crate) fn with_vhost(text: &str, vhost: Option<&str>) -> String {
    const START: &str = "`quorate ";
    let mut hint = String::new();
    let mut rest = text;
    while let Some((before, after)) = rest.split_once(START) {
        let (command, after) = after.split_at(closing_backtick(after));
        hint.extend([before, START, command]);
        let name = command.split(' ').next().unwrap_or_default();
        if !WITHOUT_VHOST.contains(&name)
            || command.starts_with("placement default")
            || command.starts_with("placement move")
        {
            hint.push_str(&vhost_flag(vhost));
        }
        rest = after;
    }
    hint + rest
}

/// The offset of the first backtick that is not part of a [quoted] name.
fn closing_backtick(command: &str) -> usize {
    let mut is_quoted = false;
    let mut characters = command.char_indices();
    while let Some((offset, character)) = characters.next() {
        match character {
            '\'' => is_quoted = !is_quoted,
            '\\' if !is_quoted => _ = characters.next(),
            '`' if !is_quoted => return offset,
            _ => {}
        }
    }
    command.len()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_commands_that_work_in_a_vhost_get_it() {
        let text = format!(
            "`quorate browse {}`, `quorate cluster status`, `quorate queue list`.",
            quoted("it's `x`")
        );
        assert_eq!(with_vhost(&text, None), text);
        assert_eq!(
            with_vhost(&text, Some("a b")),
            r"`quorate browse 'it'\''s `x`' --vhost 'a b'`, `quorate cluster status`, `quorate queue list --vhost 'a b'`."
        );
    }
}
