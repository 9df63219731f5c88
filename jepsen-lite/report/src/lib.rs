//! Renders a run as one HTML report.
//!
//! [`html`] builds the page for a [`Run`]. The file is self-contained: styles and a small script are inline, and it
//! needs no network or library. Only the message timelines need JavaScript.
//!
//! From top to bottom, the page shows the verdict, the faults, whether the evidence was sufficient, the invariants
//! checked, the run's timeline and the timelines of single messages. Every colour is paired with a shape, a pattern
//! or a letter.
//!
//! The page stays below about five megabytes for a run of any length: charts aggregate over time buckets, and the
//! most relevant message timelines are included first.
//!
//! | module | purpose |
//! | --- | --- |
//! | [`run`] | the page's data model |
//! | `story` | converts a recorded run to that model ([`of`]) |
//! | `summary`, `words` | the verdict, faults and observations in plain words |
//! | `promises`, `evidence` | the invariants, their results and the evidence of violations |
//! | `chart` | scales, lines and escaped text |
//! | `axis`, `bands` | the shared time axis, and the faults drawn across all charts |
//! | `lanes` | a lane for each client and node |
//! | `plots` | latency and throughput |
//! | `fate`, `scatter` | the outcome of each publish |
//! | `lives` | per-message data for the page's script |
//! | `page` | page layout |

#![forbid(unsafe_code)]

mod axis;
mod bands;
mod chart;
mod evidence;
mod fate;
mod lanes;
mod lives;
mod page;
mod plots;
mod promises;
pub mod run;
mod scatter;
mod story;
mod summary;
mod words;

#[cfg(test)]
mod sample;
#[cfg(test)]
mod tests;

pub use run::Run;
pub use story::of;

/// The page of a run.
#[must_use]
pub fn html(run: &Run) -> String {
    page::page(run)
}
