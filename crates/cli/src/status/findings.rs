//! The queues, exchanges and schedules that need attention, each with the command that starts its repair.

use quorate_client::monitoring::{Finding, Findings};

use crate::body::escaped_line;
use crate::exit::quoted;
use crate::hint::vhost_flag;

/// Findings of each kind that are shown without `--details`.
const SHOWN_MAX: usize = 10;

pub(super) fn findings_text(all: &Findings, details: bool) -> String {
    if all.findings.is_empty() {
        return String::new();
    }
    let shown_max = if details { usize::MAX } else { SHOWN_MAX };
    let kinds = all.findings.chunk_by(|one, next| one.kind == next.kind);
    let lines: Vec<_> = kinds
        .flat_map(|kind| kind.iter().take(shown_max))
        .map(line)
        .collect();
    let more = match (all.findings.len() - lines.len()) as u64 + all.omitted {
        0 => String::new(),
        count if details => format!("and {count} more\n"),
        count => format!("and {count} more: `quorate cluster status --details`\n"),
    };
    let subject = match all.findings.iter().all(|finding| !finding.queue.is_empty()) {
        true => "Queues that need",
        false => "What needs",
    };
    format!("\n{subject} attention:\n{}{more}", lines.concat())
}

fn line(finding: &Finding) -> String {
    let Finding { problem, repair, .. } = finding;
    let (noun, name) = match (&finding.exchange, &finding.schedule) {
        (Some(exchange), _) => ("exchange ", exchange),
        (_, Some(schedule)) => ("schedule ", schedule),
        _ => ("", &finding.queue),
    };
    let command = match finding.kind.as_str() {
        _ if finding.exchange.is_some() => "exchange show",
        _ if finding.schedule.is_some() => "cron show",
        "paused" => "queue resume",
        "stuck-consumer" => "queue consumers",
        "no-consumer" => "queue explain",
        "dead-letters" => "redrive",
        _ => "queue show",
    };
    let vhost = Some(finding.vhost.as_str()).filter(|vhost| *vhost != "/");
    let place = vhost.map_or_default(|vhost| format!(" in vhost {vhost}"));
    let flags = vhost_flag(vhost) + if name.starts_with('-') { " --" } else { "" };
    let command = format!("quorate {command}{flags} {}", quoted(name));
    escaped_line(&format!(
        "- {noun}{name}{place} {problem}: {repair} (`{command}`)"
    )) + "\n"
}
