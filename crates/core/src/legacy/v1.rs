//! The types of machine version 1 that later versions encode differently. They are released: never change them.
//!
//! Postcard is positional, so each type lists its fields in the released order.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;

use postcard::{DeserializerError, UnexpectedEnd};
use serde::Deserialize;

use crate::command::{self, Command, ExchangeKind, Overflow};
use crate::exchange::{self, ExchangeId};
use crate::message::dead_letter::Retry;

use crate::ids::{ConsumerId, ExchangeName, Millis, QueueId, QueueName, SessionId};
use crate::machine::hash::encode_into;
use crate::outcome::Outcome;
use crate::queue::{self, Totals};

/// Declares a released shape, and its conversion to the live type. The block after it fills in later fields.
macro_rules! frozen {
    ($name:ident = $live:ty { $($field:ident: $type:ty,)* } { $($later:tt)* }) => {
        #[derive(Deserialize)]
        pub(crate) struct $name {
            $($field: $type,)*
        }


        impl From<$name> for $live {
            fn from(frozen: $name) -> Self {
                Self { $($field: frozen.$field.into(),)* $($later)* }
            }
        }
    };
    ($settings:ident, $patch:ident { $($field:ident: $type:ty,)* }) => {
        frozen!($settings = command::$settings { $($field: $type,)* } { ..Self::default() });
        frozen!($patch = command::$patch { $($field: Option<$type>,)* } { ..Self::default() });
    };
}

frozen!(Settings, SettingsPatch {
    lease: Millis,
    deliveries_max: u32,
    dead_letter_queue: Option<QueueName>,
    dead_letter_exchange: Option<ExchangeName>,
    dead_letter_routing_key: Option<String>,
    length_max: u64,
    bytes_max: u64,
    overflow: Overflow,
    message_ttl: Millis,
    backoff_initial: Millis,
    backoff_max: Millis,
    priority_ageing: Millis,
    group_concurrency: u32,
    group_weights: BTreeMap<String, u32>,
    single_active_consumer: bool,
    dedup_window: Millis,
    dedup_count_max: u32,
});

frozen!(ExchangeSettings, ExchangeSettingsPatch {
    alternate: Option<ExchangeName>,
    dedup_window: Millis,
    dedup_count_max: u32,
});

frozen!(QueueHead = queue::Head {
    name: QueueName,
    id: QueueId,
    settings: Settings,
    next_position: u64,
    next_turn: u64,
    totals: Totals,
    paused: bool,
    active: Option<(SessionId, ConsumerId)>,
    virtual_time: u64,
    ungrouped_pass: u64,
    retry: Option<Retry>,
} { expires_at: None, has_exclusive_consumer: false });

frozen!(
    ExchangeHead = exchange::Head {
        name: ExchangeName,
        id: ExchangeId,
        kind: ExchangeKind,
        settings: ExchangeSettings,
        received: u64,
        unroutable: u64,
        duplicates: u64,
    } {}
);

impl From<Settings> for Arc<command::Settings> {
    fn from(frozen: Settings) -> Self {
        Self::new(frozen.into())
    }
}

/// Appends the outcomes of an entry as the state hash covers them, with the texts of their rejections.
pub(crate) fn encode_for_hash(outcomes: &[Outcome], bytes: &mut Vec<u8>) {
    encode_into(&outcomes, bytes);
}

// The variant numbers of the commands that carry settings.
const DECLARE_QUEUE: u8 = 0;
const UPDATE_QUEUE: u8 = 1;
const DECLARE_EXCHANGE: u8 = 15;
const UPDATE_EXCHANGE: u8 = 16;

/// Decodes the command at the start of `bytes`, and returns what follows it.
pub(crate) fn take_command(
    bytes: &[u8],
) -> Result<(Command, &[u8]), DeserializerError<UnexpectedEnd, Infallible>> {
    match bytes {
        [variant @ (DECLARE_QUEUE | UPDATE_QUEUE), fields @ ..] => {
            let ((name, settings), rest) = postcard::take_from_bytes::<(_, SettingsPatch)>(fields)?;
            let settings = Box::new(settings.into());
            match *variant {
                DECLARE_QUEUE => Ok((Command::DeclareQueue { name, settings }, rest)),
                _ => Ok((Command::UpdateQueue { name, settings }, rest)),
            }
        }
        [DECLARE_EXCHANGE, fields @ ..] => {
            let ((name, kind, settings), rest) =
                postcard::take_from_bytes::<(_, _, ExchangeSettingsPatch)>(fields)?;
            let settings = settings.into();
            Ok((Command::DeclareExchange { name, kind, settings }, rest))
        }
        [UPDATE_EXCHANGE, fields @ ..] => {
            let ((name, settings), rest) = postcard::take_from_bytes::<(_, ExchangeSettingsPatch)>(fields)?;
            let settings = settings.into();
            Ok((Command::UpdateExchange { name, settings }, rest))
        }
        _ => postcard::take_from_bytes(bytes),
    }
}
