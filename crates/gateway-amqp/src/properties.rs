//! Message properties, and the reply codes for wrong ones.

use quorate_rabbitmq::message::{Error, Undecodable};
pub(crate) use quorate_rabbitmq::message::{Inbound, Outbound, PropertyList, inbound, outbound, parse_table};

use crate::error::{Code, Fault};

impl From<Error> for Fault {
    fn from(error: Error) -> Self {
        match error {
            Error::Invalid(_) | Error::ForeignUser(_) | Error::HeadersTooLarge(_) => {
                Code::PreconditionFailed.because(error)
            }
            Error::Undecodable(error) => error.into(),
        }
    }
}

impl From<Undecodable> for Fault {
    fn from(error: Undecodable) -> Self {
        Code::FrameError.because(error)
    }
}
