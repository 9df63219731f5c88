//! `quorate definitions …`

mod parts;

use std::collections::BTreeSet;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::{Args, Subcommand};
use quorate_client::ImportReport;
use quorate_values::text::lookalike;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::body::escaped_line;
use crate::exit::{Class, Failure};
use crate::options::{Context, Options};
use crate::table::{Align, table};
use crate::{input, json};

const TIMEOUT_DEFAULT: Duration = Duration::from_secs(300);
const FILE_BYTES_MAX: usize = 1 << 30;
/// The broker's limit. A larger file is sent in parts of [`PART_BYTES`].
pub(crate) const REQUEST_BYTES_MAX: usize = 16 << 20;
const PART_BYTES: usize = 4 << 20;
/// The last line of a dry run.
pub(crate) const DRY_RUN: &str = "\ndry run: nothing was changed\n";

/// Arguments of `definitions`.
#[derive(Debug, Args)]
pub struct DefinitionsArgs {
    #[command(flatten)]
    pub(crate) options: Options,
    #[command(subcommand)]
    command: DefinitionsCommand,
}

#[derive(Debug, Subcommand)]
enum DefinitionsCommand {
    /// Create the vhosts, users, permissions, queues, exchanges and bindings of a RabbitMQ definitions file
    ///
    /// It deletes nothing and is safe to repeat. It lists everything that it cannot honour, and exits with 1 if it has
    /// skipped a definition.
    #[command(after_help = "Example:\n  quorate definitions import rabbit.json --dry-run")]
    Import {
        /// The JSON file; - is standard input
        file: PathBuf,
        /// Only report what an import would do
        #[arg(long)]
        dry_run: bool,
    },
    /// Write all vhosts as a RabbitMQ definitions file, with password hashes and without messages
    #[command(after_help = "Example:\n  quorate definitions export definitions.json")]
    Export {
        /// The file to write; - is standard output
        #[arg(default_value = "-")]
        file: PathBuf,
    },
}

pub(crate) async fn run(args: DefinitionsArgs, context: &Context) -> Result<(), Failure> {
    match args.command {
        DefinitionsCommand::Import { file, dry_run } => import(&file, dry_run, &args.options, context).await,
        DefinitionsCommand::Export { file } => export(&file, context).await,
    }
}

async fn import(file: &Path, dry_run: bool, options: &Options, context: &Context) -> Result<(), Failure> {
    let text = input::read_text(file, FILE_BYTES_MAX)?;
    let mut reads = Vec::new();
    for vhost in changed_vhosts(&text, dry_run, context).await? {
        let client = Context::new(&options.in_vhost(&vhost))?.client;
        reads.push((vhost, client.before_change(None).await?));
    }
    let mut report = import_text(text, &file.display().to_string(), dry_run, context).await?;
    for (vhost, before) in reads {
        let effects = before.side_effects().await;
        (report.notes).extend(
            effects
                .iter()
                .map(|effect| format!("vhost {vhost}: {}", effect.message)),
        );
    }
    context.output.show(
        || json::import_report(&report, dry_run),
        || report_text(&report) + if dry_run { DRY_RUN } else { "" },
    )?;
    let verb = if dry_run { "would be" } else { "were" };
    match skipped_count(&report) {
        0 => Ok(()),
        skipped => Err(Failure::Partly {
            class: Class::Refused,
            message: format!("{skipped} of the definitions {verb} skipped; the others {verb} imported"),
        }),
    }
}

/// The vhosts that exist and get policies from the file, which can change what their queues keep.
async fn changed_vhosts(text: &str, dry_run: bool, context: &Context) -> Result<Vec<String>, Failure> {
    #[derive(Default, Deserialize)]
    #[serde(default)]
    struct Policies {
        policies: Vec<Value>,
        parameters: Vec<Value>,
    }
    // The import reports a file that cannot be read.
    let file: Policies = serde_json::from_str(text).unwrap_or_default();
    let items = Vec::from_iter(file.policies.iter().chain(&file.parameters));
    if dry_run || items.is_empty() {
        return Ok(Vec::new());
    }
    let named = BTreeSet::from_iter(items.iter().map(|item| item["vhost"].as_str()));
    let mut vhosts = context.client.list_vhosts().await?;
    // The definitions of one vhost do not name it.
    vhosts.retain(|vhost| named.contains(&Some(vhost.as_str())) || named.contains(&None));
    Ok(vhosts)
}

/// Imports definitions of any size. An error calls them `name`.
pub(crate) async fn import_text(
    text: String,
    name: &str,
    dry_run: bool,
    context: &Context,
) -> Result<ImportReport, Failure> {
    let invalid = |problem: String| Failure::Partly {
        class: Class::Refused,
        message: format!("{name}: {problem}"),
    };
    if let Some(problem) = syntax_problem(&text) {
        return Err(invalid(problem));
    }
    let parts = match text.len() > REQUEST_BYTES_MAX {
        // Each part would miss what the parts before it define.
        true if dry_run => {
            return Err(invalid(format!(
                "a dry run takes at most {REQUEST_BYTES_MAX} bytes"
            )));
        }
        true => parts::split(&text, PART_BYTES).map_err(|error| invalid(error.to_string()))?,
        false => vec![text],
    };
    let (client, count) = (context.patient_client(TIMEOUT_DEFAULT), parts.len());
    let mut report = ImportReport::default();
    for (done, part) in parts.into_iter().enumerate() {
        let imported = client.import_definitions(part, dry_run).await;
        if imported.is_err() && done > 0 {
            note!("quorate: {done} of the file's {count} parts are imported; it is safe to import it again");
        }
        report.merge(imported?);
    }
    Ok(report)
}

pub(crate) fn skipped_count(report: &ImportReport) -> u64 {
    report.counts.iter().map(|counts| counts.skipped).sum()
}

/// Explains the mistakes that come from saving or copying a file. The broker reports all others.
fn syntax_problem(text: &str) -> Option<String> {
    match serde_json::from_str::<serde::de::IgnoredAny>(text) {
        Ok(_) => None,
        Err(_) if text.trim().is_empty() => Some(
            "the file is empty; `rabbitmqctl export_definitions` and `quorate definitions export` write one"
                .to_owned(),
        ),
        Err(error) if error.is_eof() => Some(format!(
            "the JSON is cut off at line {}; export or copy the file again",
            error.line()
        )),
        Err(error) => {
            let line = text.lines().nth(error.line().saturating_sub(1));
            line.and_then(lookalike).map(|found| format!("{error}: {found}"))
        }
    }
}

pub(crate) fn report_text(report: &ImportReport) -> String {
    let rows: Vec<_> = report
        .counts
        .iter()
        .map(|it| {
            [
                it.kind.clone(),
                it.created.to_string(),
                it.updated.to_string(),
                it.unchanged.to_string(),
                it.skipped.to_string(),
            ]
        })
        .collect();
    let mut text = table(
        [
            ("KIND", Align::Left),
            ("CREATED", Align::Right),
            ("UPDATED", Align::Right),
            ("UNCHANGED", Align::Right),
            ("SKIPPED", Align::Right),
        ],
        &rows,
    );
    if !report.notes.is_empty() {
        text += "\nnotes:\n";
        text.extend(
            report
                .notes
                .iter()
                .map(|line| format!("  {}\n", escaped_line(line))),
        );
    }
    text
}

async fn export(file: &Path, context: &Context) -> Result<(), Failure> {
    let definitions = context
        .patient_client(TIMEOUT_DEFAULT)
        .export_definitions()
        .await?;
    definitions
        .notes
        .iter()
        .for_each(|line| note!("quorate: {}", escaped_line(line)));
    let content = json::escape_controls(definitions.json) + "\n";
    if file == Path::new("-") {
        return context.output.bytes(content.as_bytes());
    }
    let mut options = std::fs::File::options();
    // The file has password hashes.
    #[cfg(unix)]
    std::os::unix::fs::OpenOptionsExt::mode(&mut options, 0o600);
    let written = options
        .write(true)
        .create(true)
        .truncate(true)
        .open(file)
        .and_then(|mut file| {
            // The mode above applies only to a new file. One of another user keeps its mode, and so does a device.
            #[cfg(unix)]
            if file.metadata()?.is_file() {
                let _ = file.set_permissions(std::os::unix::fs::PermissionsExt::from_mode(0o600));
            }
            file.write_all(content.as_bytes())
        });
    written.map_err(Failure::io(format!("write {}", file.display())))?;
    context.output.show(
        || json!({ "file": file.to_string_lossy(), "notes": definitions.notes }),
        || format!("definitions written to {}\n", file.display()),
    )
}
