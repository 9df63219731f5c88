//! `quorate completions` and `quorate man`, both generated from the definition of the command line.

use std::io::{self, Write as _};
use std::path::PathBuf;

use clap::Args;
use clap_complete::Shell;

use crate::commands::Cli;
use crate::exit::{Exit, Fatal};

#[derive(Debug, Args)]
#[command(
    after_help = "Example:\n  quorate completions bash > ~/.local/share/bash-completion/completions/quorate"
)]
pub(crate) struct CompletionsArgs {
    /// The shell
    shell: Shell,
}

#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  quorate man | man -l -\n  quorate man --dir ~/.local/share/man/man1")]
pub(crate) struct ManArgs {
    /// Write a page for each command into this directory
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
}

pub(crate) fn completions(args: &CompletionsArgs) -> Result<(), Fatal> {
    // The generator panics if a write fails.
    let mut script = Vec::new();
    clap_complete::generate(args.shell, &mut Cli::program(), "quorate", &mut script);
    finish(io::stdout().write_all(&script))
}

pub(crate) fn man(args: &ManArgs) -> Result<(), Fatal> {
    finish(match &args.dir {
        Some(dir) => {
            std::fs::create_dir_all(dir).and_then(|()| clap_mangen::generate_to(Cli::program(), dir))
        }
        None => clap_mangen::Man::new(Cli::program()).render(&mut io::stdout()),
    })
}

fn finish(written: io::Result<()>) -> Result<(), Fatal> {
    match written {
        Err(error) if error.kind() != io::ErrorKind::BrokenPipe => {
            Err(Fatal::new(Exit::Failed, format!("write the output: {error}")))
        }
        _ => Ok(()),
    }
}
