//! Tells values that start with a hyphen, such as `-5` or `--- draft`, from options.
//!
//! Clap's `allow_hyphen_values` takes any word as a value, so `--body --json` would publish `--json`, and so would a
//! misspelt option in the place of the body. Here a word is a value unless it has the form of an option.

use std::ffi::OsString;

use clap::error::ErrorKind;
use clap::{Arg, Command, Error};

/// Rewrites such values into the forms that clap accepts: `--option=VALUE`, and positional arguments after `--`.
pub(crate) fn mark_values(program: &Command, arguments: Vec<OsString>) -> Result<Vec<OsString>, Error> {
    let (mut command, mut options) = (program, Options(Vec::new()));
    let mut words = arguments.into_iter();
    let mut marked: Vec<_> = words.next().into_iter().collect();
    // From the first one that starts with a hyphen on, so that they keep their order.
    let mut positionals = Vec::new();
    while let Some(mut word) = words.next() {
        let text = word.to_string_lossy().into_owned();
        if text == "--" {
            positionals.extend(words.by_ref());
        } else if let Some(subcommand) = command.find_subcommand(&word) {
            command = subcommand;
            options.0.extend(command.get_arguments());
            marked.push(word);
        } else if let Some(option) = options.awaiting_value(&text) {
            let value = words.next().ok_or_else(|| missing_value(&text, None))?;
            let shown = value.to_string_lossy();
            if (options.has(&shown) || is_long_option(&shown)) && !option.is_allow_hyphen_values_set() {
                return Err(missing_value(&text, Some(&shown)));
            }
            word.push("=");
            word.push(value);
            marked.push(word);
        } else {
            let is_option = options.has(&text) || is_long_option(&text) || is_short_option(&text);
            let is_positional = !is_option && command.get_positionals().next().is_some();
            if is_positional && (text.starts_with('-') || !positionals.is_empty()) {
                positionals.push(word);
            } else {
                marked.push(word);
            }
        }
    }
    if !positionals.is_empty() {
        marked.push("--".into());
        marked.append(&mut positionals);
    }
    Ok(marked)
}

/// The arguments of a command and of its parents.
struct Options<'a>(Vec<&'a Arg>);

impl Options<'_> {
    /// The option that `word` names, if the next word is its value.
    fn awaiting_value(&self, word: &str) -> Option<&Arg> {
        let option = match word.strip_prefix("--") {
            Some(name) => self.long(name),
            None => self.short(word).filter(|_| is_short_option(word)),
        };
        option.filter(|option| option.get_action().takes_values() && !option.is_require_equals_set())
    }

    /// Whether `word` is one of the options, even if it lacks a hyphen, as `-json` does.
    fn has(&self, word: &str) -> bool {
        let name = word.trim_start_matches('-').split('=').next().unwrap_or_default();
        word.starts_with('-')
            && (matches!(name, "h" | "help") || self.long(name).or(self.short(word)).is_some())
    }

    fn long(&self, name: &str) -> Option<&Arg> {
        self.0.iter().copied().rfind(|option| {
            option.get_long() == Some(name)
                || option
                    .get_all_aliases()
                    .is_some_and(|aliases| aliases.contains(&name))
        })
    }

    fn short(&self, word: &str) -> Option<&Arg> {
        let letter = word.strip_prefix('-')?.chars().next()?;
        self.0
            .iter()
            .copied()
            .rfind(|option| option.get_short() == Some(letter))
    }
}

/// `--name`, `--name=value` or `--`.
fn is_long_option(word: &str) -> bool {
    let name = word.strip_prefix("--").and_then(|rest| rest.split('=').next());
    word == "--"
        || name.is_some_and(|name| {
            name.starts_with(char::is_alphabetic)
                && name
                    .chars()
                    .all(|character| character.is_alphanumeric() || "-_".contains(character))
        })
}

fn is_short_option(word: &str) -> bool {
    matches!(word.as_bytes(), [b'-', letter] if letter.is_ascii_alphabetic())
}

fn missing_value(option: &str, next: Option<&str>) -> Error {
    let tip = next.map(|next| {
        // What follows the name may be a password.
        let next = next
            .split_once('=')
            .map_or(next.to_owned(), |(name, _)| format!("{name}=…"));
        format!("\n  tip: '{next}' looks like an option; if it is the value, write '{option}={next}'\n")
    });
    Error::raw(
        ErrorKind::InvalidValue,
        format!("a value is required for '{option}'\n{}", tip.unwrap_or_default()),
    )
}
