//! Rules that hold for the arguments of every command.

use std::any::TypeId;
use std::ffi::OsString;
use std::path::PathBuf;

use clap::builder::{PathBufValueParser, TypedValueParser as _};
use clap::{Arg, Args as _, Command};

/// Other names of subcommands.
const ALIASES: [(&str, &str); 5] = [
    ("declare", "create"),
    ("add", "create"),
    ("create", "add"),
    ("list", "ls"),
    ("delete", "rm"),
];

/// Accepts the aliases, choices in upper case, and `~` in paths.
pub(crate) fn lenient(command: Command) -> Command {
    let aliases = ALIASES.iter().filter(|(name, _)| *name == command.get_name());
    let aliases: Vec<_> = aliases.map(|(_, alias)| *alias).collect();
    let relax = |argument: Arg| {
        let has_choices = !argument.get_possible_values().is_empty() && argument.get_action().takes_values();
        if argument.get_value_parser().type_id() == TypeId::of::<PathBuf>() {
            argument.value_parser(PathBufValueParser::new().try_map(quorate_values::path))
        } else {
            argument.ignore_case(has_choices)
        }
    };
    command
        .visible_aliases(aliases)
        .mut_args(relax)
        .mut_subcommands(lenient)
}

/// Moves common options that precede the command, as in `quorate --json queue list`, behind its name. They belong to the
/// client commands only, so clap cannot treat them as options of the program.
pub(crate) fn with_options_last(program: &Command, mut arguments: Vec<OsString>) -> Vec<OsString> {
    let common = quorate_cli::Options::augment_args(Command::new("options"));
    let mut end = 1;
    while let Some(flag) = arguments
        .get(end)
        .and_then(|argument| argument.to_str()?.strip_prefix("--"))
    {
        let name = flag.split('=').next();
        let is_named = |option: &&clap::Arg| {
            let mut names = option.get_long_and_visible_aliases().into_iter().flatten();
            names.any(|known| Some(known) == name)
        };
        let Some(option) = common.get_arguments().find(is_named) else {
            break;
        };
        end += if option.get_action().takes_values() && !flag.contains('=') {
            2
        } else {
            1
        };
    }
    let (mut command, mut names) = (program, 0);
    while let Some(next) = arguments
        .get(end + names)
        .and_then(|name| command.find_subcommand(name))
    {
        (command, names) = (next, names + 1);
    }
    if names > 0 {
        arguments[1..end + names].rotate_right(names);
    }
    arguments
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::Cli;

    #[test]
    fn common_options_move_behind_the_command() {
        for (given, expected) in [
            (
                "q --json --endpoint a --vhost=b queue ls",
                "q queue ls --json --endpoint a --vhost=b",
            ),
            (
                "q --user queue redrive undo jobs 7",
                "q redrive undo --user queue jobs 7",
            ),
            ("q queue list --json", "q queue list --json"),
            ("q --version", "q --version"),
            ("q --endpoint", "q --endpoint"),
        ] {
            let words = |line: &str| line.split(' ').map(OsString::from).collect::<Vec<_>>();
            assert_eq!(with_options_last(&Cli::program(), words(given)), words(expected));
        }
    }

    #[test]
    fn the_definitions_are_consistent() {
        Cli::program().debug_assert();
    }
}
