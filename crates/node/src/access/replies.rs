//! The queues of direct replies. The name of one is a secret, because a user who knows it can send a reply. So it appears
//! only in the requests of its own connection, and in responses to a caller who has given it.

use quorate_core::access::Permissions;
use quorate_core::command::{REPLY_TO, SOLE_NAME};

/// The hexadecimal digits that a gateway appends to [`REPLY_TO`] and a dot.
const SECRET_DIGITS: usize = 32;

pub(super) fn is_for_replies(queue: &str) -> bool {
    queue
        .strip_prefix(REPLY_TO)
        .is_some_and(|suffix| suffix.starts_with('.'))
}

/// Whether a gateway has generated this name for direct replies, or for a sole connection.
pub(crate) fn is_secret(queue: &str) -> bool {
    queue.strip_prefix(REPLY_TO).and_then(after_secret) == Some("") || queue.starts_with(SOLE_NAME)
}

/// The text with [`REPLY_TO`] in place of each secret name.
pub(crate) fn without_secrets(text: &str) -> String {
    let mut parts = text.split(REPLY_TO);
    let first = parts.next().unwrap_or_default().to_owned();
    parts.fold(first, |text, part| {
        text + REPLY_TO + after_secret(part).unwrap_or(part)
    })
}

/// A user who may neither read nor write anything in a vhost takes no part in its requests.
pub(super) fn may_reply(granted: &Permissions) -> bool {
    [&granted.read, &granted.write]
        .iter()
        .any(|pattern| !matches!(pattern.as_str(), "" | "^$"))
}

fn after_secret(suffix: &str) -> Option<&str> {
    let (secret, rest) = suffix.strip_prefix('.')?.split_at_checked(SECRET_DIGITS)?;
    secret
        .bytes()
        .all(|digit| digit.is_ascii_hexdigit())
        .then_some(rest)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_generated_names_are_secret() {
        let name = format!("{REPLY_TO}.{}", "0f".repeat(16));
        assert!(
            is_secret(&name) && !is_secret(&format!("{REPLY_TO}.own")) && !is_secret(&format!("{name}0"))
        );
        assert_eq!(
            without_secrets(&format!("'{name}', {REPLY_TO}.ü{name}")),
            format!("'{REPLY_TO}', {REPLY_TO}.ü{REPLY_TO}")
        );
    }
}
