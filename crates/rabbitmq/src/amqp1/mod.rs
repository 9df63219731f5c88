//! The messages, addresses and stream filters of AMQP 1.0, as RabbitMQ has them.
//!
//! A published message is converted to the properties of 0-9-1, which give it all its effects, and which the other protocols read. Its own
//! sections are stored behind those, so that a consumer of 1.0 gets the bare message byte for byte.
//!
//! | file | content |
//! | --- | --- |
//! | `scan` | finds values without decoding them, and bounds their depth, sizes and number |
//! | `value` | converts values to and from those of 0-9-1 |
//! | `envelope` | the stored sections of a message |
//! | `inbound` | splits and converts a published or imported message |
//! | `outbound` | the sections of a delivery |
//! | `readable` | a message as people are shown it |
//! | `disposition` | the outcomes of consumers |
//! | `address` | the addresses of sources and targets |
//! | `filter` | property filters and SQL filters |

pub mod address;
mod disposition;
mod envelope;
pub mod filter;
mod inbound;
mod outbound;
mod readable;
mod scan;
mod value;

pub use self::disposition::{Details, Disposition, Outcome, TOKEN_BYTES_MAX, deferral_token};
pub(crate) use self::inbound::fits_frame;
pub use self::inbound::{Message, SECTIONS_BYTES_MAX, Sections, imported};
pub use self::outbound::Encoded;
pub use self::readable::{body_text, own_properties};
pub use self::scan::{Item, Malformed};
pub(crate) use self::value::header_of_annotation;
pub use self::value::{from_table, make_encodable, text, to_table};

/// The annotation with the wall time before which a message is not delivered.
pub const DELIVERY_TIME: &str = "x-opt-delivery-time";

/// The `type` in 0-9-1 of a message whose body is encoded sections.
const ENCODED_BODY: &[u8] = b"amqp-1.0";
/// The annotations that stand for the property `type` and the header `CC` of 0-9-1, and for its header `x-death`.
const BASIC_TYPE: &str = "x-basic-type";
const CC: &str = "x-cc";
const DEATHS: &str = "x-opt-deaths";

/// The sections of a message in their order, by their descriptors.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Section {
    Header = 0x70,
    DeliveryAnnotations,
    Annotations,
    Properties,
    ApplicationProperties,
    Data,
    Sequence,
    Value,
    Footer,
}

/// The places of the fields in the header section.
mod header {
    pub(super) const DURABLE: usize = 0;
    pub(super) const PRIORITY: usize = 1;
    pub(super) const TTL: usize = 2;
}

/// The places of the fields in the properties section.
mod property {
    pub(super) const MESSAGE_ID: usize = 0;
    pub(super) const USER_ID: usize = 1;
    pub(super) const TO: usize = 2;
    pub(super) const SUBJECT: usize = 3;
    pub(super) const REPLY_TO: usize = 4;
    pub(super) const CORRELATION_ID: usize = 5;
    pub(super) const CONTENT_TYPE: usize = 6;
    pub(super) const CONTENT_ENCODING: usize = 7;
    pub(super) const CREATION_TIME: usize = 9;
    pub(super) const GROUP_ID: usize = 10;
}

impl Section {
    const NAMED: [(Self, &str); 9] = [
        (Self::Header, "amqp:header:list"),
        (Self::DeliveryAnnotations, "amqp:delivery-annotations:map"),
        (Self::Annotations, "amqp:message-annotations:map"),
        (Self::Properties, "amqp:properties:list"),
        (Self::ApplicationProperties, "amqp:application-properties:map"),
        (Self::Data, "amqp:data:binary"),
        (Self::Sequence, "amqp:amqp-sequence:list"),
        (Self::Value, "amqp:amqp-value:*"),
        (Self::Footer, "amqp:footer:map"),
    ];

    /// Takes the next section of a message, and returns its kind and its value.
    fn take<'a>(input: &mut &'a [u8]) -> Result<(Self, Item<'a>), Malformed> {
        let unknown = Malformed("a message has a value that is not a section");
        let (descriptor, value) = Item::take(input)?.described().ok_or(unknown)?;
        let is_meant = |(section, name): &(Self, &str)| descriptor.is_descriptor(*section as u8, name);
        let (section, _) = Self::NAMED.into_iter().find(is_meant).ok_or(unknown)?;
        Ok((section, value))
    }

    /// The bytes before its value.
    fn descriptor(self) -> [u8; 3] {
        [0x00, 0x53, self as u8]
    }
}

#[cfg(test)]
mod tests;
