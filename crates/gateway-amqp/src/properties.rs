//! Message properties, and the reply codes for wrong ones.

use quorate_rabbitmq::message::Error;
pub(crate) use quorate_rabbitmq::message::{Inbound, Outbound, PropertyList, inbound, outbound, parse_table};

use crate::error::{Code, Fault};

impl From<Error> for Fault {
    fn from(error: Error) -> Self {
        match error {
            Error::Invalid(_) | Error::ForeignUser(_) | Error::HeadersTooLarge(_) => {
                Code::PreconditionFailed.because(error)
            }
            Error::Malformed | Error::NestedTooDeeply => Code::FrameError.because(error),
        }
    }
}
