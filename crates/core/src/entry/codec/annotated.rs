//! Encodes a message's dead-letter history and its annotations as one field.
//!
//! The released shapes have an `Option` of the history there. Postcard encodes that as the variants 0 and 1 of an enum, so a
//! message without annotations keeps its bytes.

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::history::{DeathRecords, LeaseDetails};
use crate::ids::ExchangeName;
use crate::message::annotations::Annotations;
use crate::stream::Letter;

/// A message's history and its annotations.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct AnnotatedHistory {
    pub(crate) history: Option<DeathRecords>,
    pub(crate) annotations: Annotations,
}

/// Persisted, and a format between nodes. `H` is a history with the field that its own encoding leaves out.
#[derive(Serialize, Deserialize)]
enum Stored<H, A> {
    Neither,
    History(H),
    Annotated(Option<H>, A),
}

fn stored<'a>(history: Option<&'a DeathRecords>, annotations: &'a Annotations) -> impl Serialize + 'a {
    let whole = history.map(|history| (history, &history.last_exchange));
    match annotations.is_empty() {
        true => whole.map_or(Stored::Neither, Stored::History),
        false => Stored::Annotated(whole, annotations),
    }
}

impl Serialize for AnnotatedHistory {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        stored(self.history.as_ref(), &self.annotations).serialize(to)
    }
}

impl<'de> Deserialize<'de> for AnnotatedHistory {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        let (whole, annotations) = match Stored::<(DeathRecords, Option<ExchangeName>), _>::deserialize(from)?
        {
            Stored::Neither => (None, Annotations::new()),
            Stored::History(whole) => (Some(whole), Annotations::new()),
            Stored::Annotated(whole, annotations) => (whole, annotations),
        };
        let history = whole.map(|(history, last_exchange)| DeathRecords {
            last_exchange,
            ..history
        });
        Ok(Self { history, annotations })
    }
}

impl Serialize for LeaseDetails {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        let Self {
            deliveries,
            is_durable,
            history,
            annotations,
            wall_offset: _,
            failures: _,
        } = self;
        (deliveries, is_durable, stored(history.as_ref(), annotations)).serialize(to)
    }
}

impl<'de> Deserialize<'de> for LeaseDetails {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        let (deliveries, is_durable, AnnotatedHistory { history, annotations }) =
            Deserialize::deserialize(from)?;
        Ok(Self {
            deliveries,
            is_durable,
            history,
            annotations,
            ..Self::default()
        })
    }
}

impl Serialize for Letter {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        let Self {
            dead_letter,
            history,
            annotations,
        } = self;
        (dead_letter, stored(history.as_ref(), annotations)).serialize(to)
    }
}

impl<'de> Deserialize<'de> for Letter {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        let (dead_letter, AnnotatedHistory { history, annotations }) = Deserialize::deserialize(from)?;
        Ok(Self {
            dead_letter,
            history,
            annotations,
        })
    }
}
