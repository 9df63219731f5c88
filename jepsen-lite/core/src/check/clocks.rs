//! I37: a step of the nodes' clocks changes no duration, and the times that are shown follow it.
//!
//! I14 and I15 show that leases, TTLs, delays and backoffs are exact in cluster time. So they are exact in true time if
//! cluster time runs like the harness's clock.

use super::Finding;
use super::placed::Checked;
use crate::cluster::{Done, Effect};
use crate::history::History;
use crate::schedule::Fault;

/// How far cluster time may stray from true time in a run. A new leader continues from an estimate.
const STRAY_MS_MAX: i64 = 1_000;
/// The time that the offset has to follow a step.
const FOLLOW_MS: u64 = 5_000;
/// The leader ignores a difference of a second, and the nodes' clocks are not exactly equal.
const OFFSET_ERROR_MS_MAX: u64 = 2_000;

/// Cluster time keeps its distance to the harness's clock, and the offset of shown times is the step that all clocks have
/// had for a while. `converted` is `shown` [in cluster time](crate::wall_time).
///
/// Nothing is checked if other faults may have stopped a majority or changed the rate of a clock.
#[must_use]
pub fn only_shown_time_follows(
    shown: &History,
    converted: &History,
    effects: &[Effect],
    nodes: usize,
) -> Checked {
    let (mut finding, mut checked) = (Finding::new("a corrected clock changes shown times only"), 0);
    if !has_only_steps_and_failovers(effects, nodes) {
        return (0, Vec::new());
    }
    // Bounds of cluster time less the harness's time.
    let (mut least, mut most) = (i64::MIN, i64::MAX);
    for (told, publish) in shown.publishes.iter().zip(&converted.publishes) {
        let Some((told, place)) = told.place.zip(publish.place).filter(|_| !publish.duplicate) else {
            continue;
        };
        checked += 1;
        let [invoked_ms, answered_ms] = [publish.invoked, publish.answered].map(|at| at.as_millis() as u64);
        let ahead_of = |ms: u64| place.time_ms.cast_signed() - ms.cast_signed();
        let (low, high) = (ahead_of(answered_ms), ahead_of(invoked_ms));
        (least, most) = (least.max(low), most.min(high));
        if least - most > STRAY_MS_MAX {
            finding.add(format!(
                "by entry {} at {:?}, cluster time has strayed from true time by {} ms",
                place.index,
                publish.answered,
                least - most
            ));
            (least, most) = (low, high);
        }
        let offset_ms = told.time_ms.cast_signed() - place.time_ms.cast_signed();
        if let Some(step_ms) =
            common_step_ms(effects, nodes, invoked_ms.saturating_sub(FOLLOW_MS), answered_ms)
            && offset_ms.abs_diff(step_ms) > OFFSET_ERROR_MS_MAX
        {
            finding.add(format!(
                "at {:?} all clocks are stepped by {step_ms} ms, and the shown time by {offset_ms} ms",
                publish.answered
            ));
        }
    }
    (checked, finding.0)
}

fn has_only_steps_and_failovers(effects: &[Effect], nodes: usize) -> bool {
    let mut up_from_ms = 0;
    let mut done = effects.iter().filter(|it| !matches!(it.state, Done::Skipped(_)));
    done.clone().any(|it| matches!(it.fault, Fault::ClockJump { .. }))
        && done.all(|effect| match effect.fault {
            Fault::ClockJump { .. } | Fault::Reset | Fault::Transfer | Fault::Snapshot => true,
            Fault::Kill => {
                let before_ms = std::mem::replace(&mut up_from_ms, effect.until_ms.unwrap_or(u64::MAX));
                effect.nodes.len() == 1 && nodes >= 3 && before_ms <= effect.from_ms
            }
            _ => false,
        })
}

/// By how much every clock is stepped throughout this time. None if the clocks differ or change.
fn common_step_ms(effects: &[Effect], nodes: usize, from_ms: u64, until_ms: u64) -> Option<i64> {
    let mut step_ms = 0;
    for effect in effects.iter().filter(|it| it.state == Done::Yes) {
        let ends_ms = effect.until_ms.unwrap_or(u64::MAX);
        if let Fault::ClockJump { ms } = effect.fault
            && effect.from_ms <= until_ms
            && ends_ms >= from_ms
        {
            // Its end is recorded when the clocks are right again.
            let covers = effect.from_ms <= from_ms && ends_ms > until_ms + FOLLOW_MS / 10;
            step_ms += (covers && effect.nodes.len() == nodes).then_some(ms)?;
        }
    }
    Some(step_ms)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::history::{Place, Publish};

    const HOUR: u64 = 3_600_000;

    /// Publishes before, just after and long after a step of an hour, whose times are ahead by so much.
    fn history(ahead_ms: [u64; 3]) -> History {
        let publish = |(at_ms, ahead_ms)| Publish {
            invoked: Duration::from_millis(at_ms),
            answered: Duration::from_millis(at_ms + 10),
            place: Some(Place {
                time_ms: 1_000_000 + at_ms + ahead_ms,
                ..Place::default()
            }),
            ..Publish::default()
        };
        History {
            publishes: [500, 2_000, 9_000]
                .into_iter()
                .zip(ahead_ms)
                .map(publish)
                .collect(),
            ..History::default()
        }
    }

    fn check(shown: [u64; 3], cluster: [u64; 3], killed: &[usize]) -> (u64, usize) {
        let effects = [
            Effect::of(
                Fault::ClockJump {
                    ms: HOUR.cast_signed(),
                },
                &[0, 1, 2],
                1_000,
                20_000,
            ),
            Effect::of(Fault::Kill, killed, 3_000, 4_000),
        ];
        let (checked, found) = only_shown_time_follows(&history(shown), &history(cluster), &effects, 3);
        (checked, found.len())
    }

    #[test]
    fn cluster_time_that_jumps_or_shown_time_that_stays_is_found() {
        assert_eq!(check([0, 0, HOUR], [0, 0, 0], &[0]), (3, 0));
        assert_eq!(check([0, 0, 0], [0, 0, 0], &[0]), (3, 1));
        assert_eq!(check([0, 0, HOUR], [0, 0, 1_500], &[0]), (3, 1));
        assert_eq!(check([0, 0, HOUR], [0, 0, HOUR], &[0]), (3, 2));
        assert_eq!(check([0, 0, HOUR], [0, 0, HOUR], &[0, 1]), (0, 0));
    }
}
