//! The set of dirty queues, on which assignment runs at the end of a command.

use std::collections::BTreeSet;

use crate::ids::QueueId;

/// A set that pops its lowest id first. Nearly every command touches one queue, several times, and that case needs no
/// tree.
#[derive(Debug, Default)]
pub(crate) struct DirtyQueues {
    /// None only if there are no others.
    lowest: Option<QueueId>,
    others: BTreeSet<QueueId>,
}

impl DirtyQueues {
    pub(crate) fn insert(&mut self, queue: QueueId) {
        let lowest = self.lowest.get_or_insert(queue);
        if *lowest != queue {
            self.others.insert(queue.max(*lowest));
            *lowest = queue.min(*lowest);
        }
    }

    pub(crate) fn pop_first(&mut self) -> Option<QueueId> {
        std::mem::replace(&mut self.lowest, self.others.pop_first())
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.lowest.is_none()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn it_does_what_a_plain_set_does(steps in prop::collection::vec(prop::option::of(0..5_u64), 0..50)) {
            let (mut dirty_queues, mut plain) = (DirtyQueues::default(), BTreeSet::new());
            for step in steps {
                match step.map(QueueId) {
                    Some(queue) => {
                        dirty_queues.insert(queue);
                        plain.insert(queue);
                    }
                    None => prop_assert_eq!(dirty_queues.pop_first(), plain.pop_first()),
                }
                prop_assert_eq!(dirty_queues.is_empty(), plain.is_empty());
            }
        }
    }
}
