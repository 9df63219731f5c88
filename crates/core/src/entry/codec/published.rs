//! The encoding of [`Published`], whose shape is frozen.
//!
//! Its replacements follow its duplicates in one list, each with the number of messages added to its place.

use serde::{Deserialize, Serialize};

use crate::ids::MessageId;
use crate::outcome::{Duplicate, MessageState, Published, RemovalReason, Replacement};

#[derive(Serialize, Deserialize)]
pub(crate) struct Stored {
    first: MessageId,
    count: u32,
    unroutable: Vec<u32>,
    duplicates: Vec<Duplicate>,
}

impl From<Published> for Stored {
    fn from(published: Published) -> Self {
        let Published {
            first,
            count,
            unroutable,
            mut duplicates,
            replacements,
        } = published;
        duplicates.extend(replacements.iter().map(|replacement| Duplicate {
            place: count + replacement.place,
            first: replacement.replaced,
            state: MessageState::Gone(RemovalReason::Replaced),
        }));
        Self {
            first,
            count,
            unroutable,
            duplicates,
        }
    }
}

impl From<Stored> for Published {
    fn from(stored: Stored) -> Self {
        let Stored {
            first,
            count,
            unroutable,
            mut duplicates,
        } = stored;
        let replacements = duplicates.extract_if(.., |listed| listed.place >= count);
        let replacements = Vec::from_iter(replacements.map(|listed| Replacement {
            place: listed.place - count,
            replaced: listed.first,
        }));
        Self {
            first,
            count,
            unroutable,
            duplicates,
            replacements,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replacements_are_listed_behind_the_duplicates() {
        let id = |index| MessageId { index, number: 0 };
        let published = Published {
            first: id(9),
            count: 2,
            unroutable: Vec::new(),
            duplicates: vec![Duplicate {
                place: 1,
                first: id(3),
                state: MessageState::Gone(RemovalReason::Replaced),
            }],
            replacements: vec![Replacement {
                place: 0,
                replaced: id(4),
            }],
        };
        let bytes = postcard::to_vec(&published).unwrap();
        assert_eq!(bytes, [9, 0, 2, 0, 2, 1, 3, 0, 4, 6, 2, 4, 0, 4, 6]);
        assert_eq!(postcard::from_bytes(&bytes), Ok(published));
    }
}
