//! Finds encoded values without decoding them.
//!
//! The decoder of `serde_amqp` recurses without a limit, allocates the lengths that its input claims, and loses its place in some
//! arrays. So it only gets scalars, and performatives that have passed [`Item::decode`]. The scan itself does not recurse.

use std::borrow::Cow;
use std::fmt;

use bytes::Buf as _;
use serde::de::DeserializeOwned;
use serde_amqp::Value;
use serde_amqp::described::Described;
use serde_amqp::descriptor::Descriptor;
use serde_amqp::format_code::EncodingCodes;

use crate::message::NESTING_MAX;

const DESCRIBED: u8 = 0x00;
const NULL: u8 = 0x40;
const EMPTY_LIST: u8 = 0x45;

const CUT_OFF: Malformed = Malformed("a value is longer than what contains it");

/// Why bytes are not a value of AMQP 1.0, or not one that is accepted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Malformed(pub &'static str);

/// One encoded value. Its own size has been checked, and its elements have not.
#[derive(Clone, Copy, Debug)]
pub struct Item<'a> {
    /// Its descriptors, and then its format code. The elements of an array share it.
    constructor: &'a [u8],
    /// With its size, if it has one.
    data: &'a [u8],
}

/// The elements of a list, a map or an array.
pub(super) struct Elements<'a> {
    count: usize,
    /// Set in an array.
    constructor: Option<&'a [u8]>,
    rest: &'a [u8],
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    Described,
    List,
    Map,
    Array,
    Binary,
    Null,
    /// Any other scalar.
    Other,
}

impl<'a> Item<'a> {
    /// Takes the first value of the input.
    pub fn take(input: &mut &'a [u8]) -> Result<Self, Malformed> {
        Self::take_data(take_constructor(input)?, input)
    }

    /// Checks all its elements, and returns the number of its values. That is at most `values_max`.
    pub fn scan(self, values_max: usize) -> Result<usize, Malformed> {
        self.visit(values_max, |_| Ok(()))
    }

    /// Decodes it with `serde_amqp`, after a [scan](Self::scan). `encoded` are the bytes that it was taken from.
    pub fn decode<T: DeserializeOwned>(self, encoded: &[u8], values_max: usize) -> Result<T, Malformed> {
        // The decoder misreads an empty array, and one of anything but scalars. It ignores the sizes of lists and maps, so a null can stand there.
        let [source_policy, target_policy] = self.misspelt_expiry_policies();
        let ignored = [source_policy, target_policy, self.error_details()];
        let (mut changed, mut copied) = (Vec::new(), 0);
        self.visit(values_max, |item| {
            let start = item.data.as_ptr().addr() - encoded.as_ptr().addr();
            let is_ignored = ignored.contains(&Some(item.data.as_ptr())) && !item.data.is_empty();
            if item.kind() != Kind::Array && !is_ignored || start < copied {
                return Ok(());
            }
            match item.elements()?.next().transpose()?.map(Item::kind) {
                _ if is_ignored => {}
                Some(Kind::Binary | Kind::Null | Kind::Other) => return Ok(()),
                Some(_) => return Err(Malformed("an array in this frame may only have scalars")),
                None => {}
            }
            changed.extend_from_slice(&encoded[copied..start - 1]);
            changed.push(NULL);
            copied = start + item.data.len();
            Ok(())
        })?;
        let rest = &encoded[copied..self.len()];
        let input = if changed.is_empty() {
            Cow::Borrowed(rest)
        } else {
            [&changed, rest].concat().into()
        };
        serde_amqp::from_slice(&input).map_err(|_| Malformed("a field is missing, or has the wrong type"))
    }

    /// Where the expiry policies of an attach's source and target begin, if they are symbols that the protocol does not define. RabbitMQ's
    /// .NET client sends `LINK_DETACH`, which the decoder refuses. No expiry policy has an effect, so a null can stand there.
    fn misspelt_expiry_policies(self) -> [Option<*const u8>; 2] {
        const SOURCE_AND_TARGET: [usize; 2] = [5, 6];
        const EXPIRY_POLICY: usize = 2;
        const DEFINED: [&str; 4] = ["link-detach", "session-end", "connection-close", "never"];
        let attach = Some(self).filter(|item| item.has_descriptor(0x12, "amqp:attach:list"));
        SOURCE_AND_TARGET.map(|place| {
            let policy = attach?.field(place)?.field(EXPIRY_POLICY)?;
            let is_misspelt = policy.symbol().is_some() && !DEFINED.iter().any(|name| policy.is_symbol(name));
            is_misspelt.then_some(policy.data.as_ptr())
        })
    }

    /// Where the `info` of the error begins, in a detach, an end or a close. The decoder refuses the string keys that Proton and rhea send.
    fn error_details(self) -> Option<*const u8> {
        const INFO: usize = 2;
        let places = [
            (0x16, "amqp:detach:list", 2),
            (0x17, "amqp:end:list", 0),
            (0x18, "amqp:close:list", 0),
        ];
        let (.., place) = places
            .into_iter()
            .find(|(code, name, _)| self.has_descriptor(*code, name))?;
        let info = self.field(place)?.field(INFO)?;
        (info.kind() == Kind::Map).then_some(info.data.as_ptr())
    }

    /// Its value. It must have been [scanned](Self::scan), because this recurses.
    pub fn value(self) -> Result<Value, Malformed> {
        let values = || {
            self.elements()?
                .map(|element| element?.value())
                .collect::<Result<Vec<_>, _>>()
        };
        Ok(match self.kind() {
            Kind::Null => Value::Null,
            Kind::List => Value::List(values()?),
            Kind::Array => Value::Array(values()?.into()),
            Kind::Map => {
                let mut values = values()?.into_iter();
                Value::Map(std::iter::from_fn(|| values.next().zip(values.next())).collect())
            }
            Kind::Described => {
                let (descriptor, value) = self.described().ok_or(CUT_OFF)?;
                let descriptor = match descriptor.value()? {
                    Value::Symbol(name) => Descriptor::Name(name),
                    Value::Ulong(code) => Descriptor::Code(code),
                    _ => return Err(CUT_OFF),
                };
                let value = value.value()?;
                Value::Described(Box::new(Described { descriptor, value }))
            }
            Kind::Binary | Kind::Other => serde_amqp::from_slice(&[self.constructor, self.data].concat())
                .map_err(|_| Malformed("a text is not UTF-8, or a scalar is out of its range"))?,
        })
    }

    pub(super) fn kind(self) -> Kind {
        match self.constructor[0] {
            DESCRIBED => Kind::Described,
            NULL => Kind::Null,
            EMPTY_LIST | 0xc0 | 0xd0 => Kind::List,
            0xc1 | 0xd1 => Kind::Map,
            0xe0 | 0xf0 => Kind::Array,
            0xa0 | 0xb0 => Kind::Binary,
            _ => Kind::Other,
        }
    }

    /// Its first descriptor, and the value that this describes.
    pub(super) fn described(self) -> Option<(Self, Self)> {
        let mut constructor = self.constructor.strip_prefix(&[DESCRIBED])?;
        let descriptor = Self::take(&mut constructor).ok()?;
        Some((descriptor, Self { constructor, ..self }))
    }

    /// A field of a described list.
    pub(super) fn field(self, place: usize) -> Option<Self> {
        let list = self.described().filter(|(_, list)| list.kind() == Kind::List)?.1;
        list.elements().ok()?.nth(place)?.ok()
    }

    pub(super) fn has_descriptor(self, code: u8, name: &str) -> bool {
        (self.described()).is_some_and(|(descriptor, _)| descriptor.is_descriptor(code, name))
    }

    /// Whether it is the descriptor with this code and this name.
    pub(super) fn is_descriptor(self, code: u8, name: &str) -> bool {
        match (self.constructor, self.data) {
            ([0x53], [own]) | ([0x80], [0, 0, 0, 0, 0, 0, 0, own]) => *own == code,
            _ => self.is_symbol(name),
        }
    }

    pub(super) fn is_symbol(self, name: &str) -> bool {
        self.symbol() == Some(name.as_bytes())
    }

    fn symbol(self) -> Option<&'a [u8]> {
        matches!(self.constructor, [0xa3 | 0xb3]).then(|| self.payload())
    }

    /// The bytes of a string or a symbol.
    pub(super) fn text(self) -> Option<&'a [u8]> {
        matches!(self.constructor, [0xa1 | 0xb1 | 0xa3 | 0xb3]).then(|| self.payload())
    }

    pub(super) fn flag(self) -> Option<bool> {
        match (self.constructor, self.data) {
            ([0x41], _) | ([0x56], [1]) => Some(true),
            ([0x42], _) | ([0x56], [0]) => Some(false),
            _ => None,
        }
    }

    pub(super) fn uint(self) -> Option<u32> {
        let is_uint = matches!(self.constructor, [0x43 | 0x52 | 0x70]);
        is_uint.then(|| {
            self.data
                .iter()
                .fold(0, |number, byte| number << 8 | u32::from(*byte))
        })
    }

    /// Its bytes after its size.
    pub(super) fn payload(self) -> &'a [u8] {
        &self.data[size_bytes(self.code())..]
    }

    pub(super) fn put(self, output: &mut Vec<u8>) {
        output.extend_from_slice(self.constructor);
        output.extend_from_slice(self.data);
    }

    /// Empty unless it is a list, a map or an array.
    pub(super) fn elements(self) -> Result<Elements<'a>, Malformed> {
        let (kind, mut rest) = (self.kind(), self.payload());
        if !matches!(kind, Kind::List | Kind::Map | Kind::Array) || self.code() == EMPTY_LIST {
            return Ok(Elements {
                count: 0,
                constructor: None,
                rest: &[],
            });
        }
        let count = rest.try_get_uint(size_bytes(self.code())).map_err(|_| CUT_OFF)? as usize;
        if kind == Kind::Map && !count.is_multiple_of(2) {
            return Err(Malformed("a map has a key without a value"));
        }
        // Some encoders leave out the constructor of an empty array.
        let has_constructor = kind == Kind::Array && (count > 0 || !rest.is_empty());
        let constructor = has_constructor.then(|| take_constructor(&mut rest)).transpose()?;
        Ok(Elements {
            count,
            constructor,
            rest,
        })
    }

    fn len(self) -> usize {
        self.constructor.len() + self.data.len()
    }

    fn code(self) -> u8 {
        self.constructor[self.constructor.len() - 1]
    }

    fn take_data(constructor: &'a [u8], input: &mut &'a [u8]) -> Result<Self, Malformed> {
        let code = constructor[constructor.len() - 1];
        let bytes = match code >> 4 {
            0x4 => 0,
            category @ 0x5..=0x9 => 1 << (category - 0x5),
            _ => {
                let size = (&input[..]).try_get_uint(size_bytes(code)).map_err(|_| CUT_OFF)?;
                size_bytes(code).saturating_add(size as usize)
            }
        };
        let data = input.split_off(..bytes).ok_or(CUT_OFF)?;
        Ok(Self { constructor, data })
    }

    /// Calls `check` with it and with each value in it, in the order of their bytes. A descriptor counts as a value and a level.
    fn visit(
        self,
        values_max: usize,
        mut check: impl FnMut(Self) -> Result<(), Malformed>,
    ) -> Result<usize, Malformed> {
        let (mut open, mut next, mut count) = (Vec::new(), Some((self, 0)), 0);
        while let Some((item, depth)) = next.take() {
            count += 1;
            if count > values_max {
                return Err(Malformed("there are too many values"));
            }
            if depth > NESTING_MAX {
                return Err(Malformed("values are nested too deeply"));
            }
            check(item)?;
            match item.kind() {
                Kind::Described => next = item.described().map(|(_, value)| (value, depth + 1)),
                Kind::List | Kind::Map | Kind::Array => open.push((item.elements()?, depth + 1)),
                Kind::Binary | Kind::Null | Kind::Other => {}
            }
            while next.is_none()
                && let Some((elements, depth)) = open.last_mut()
            {
                match elements.next() {
                    Some(element) => next = Some((element?, *depth)),
                    None if elements.rest.is_empty() => drop(open.pop()),
                    None => {
                        return Err(Malformed(
                            "a list, a map or an array has bytes after its last element",
                        ));
                    }
                }
            }
        }
        Ok(count)
    }
}

impl<'a> Iterator for Elements<'a> {
    type Item = Result<Item<'a>, Malformed>;

    fn next(&mut self) -> Option<Self::Item> {
        self.count = self.count.checked_sub(1)?;
        Some(match self.constructor {
            Some(constructor) => Item::take_data(constructor, &mut self.rest),
            None => Item::take(&mut self.rest),
        })
    }
}

impl fmt::Display for Malformed {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(self.0)
    }
}

/// The bytes of the size of a value with this format code, and of its count.
fn size_bytes(code: u8) -> usize {
    match code >> 4 {
        0xa | 0xc | 0xe => 1,
        0xb | 0xd | 0xf => 4,
        _ => 0,
    }
}

/// Takes descriptors and a format code.
fn take_constructor<'a>(input: &mut &'a [u8]) -> Result<&'a [u8], Malformed> {
    /// The elements of an array each repeat its descriptors when they are decoded.
    const BYTES_MAX: usize = 256;
    let start = *input;
    loop {
        let code = input.try_get_u8().map_err(|_| CUT_OFF)?;
        let taken = &start[..start.len() - input.len()];
        if taken.len() > BYTES_MAX {
            return Err(Malformed("the descriptors of a value are too long"));
        }
        if code != DESCRIBED {
            let is_known = EncodingCodes::try_from(code).is_ok();
            return is_known
                .then_some(taken)
                .ok_or(Malformed("a value has an unknown format code"));
        }
        match input.split_off(..1).ok_or(CUT_OFF)? {
            descriptor @ [0x44 | 0x53 | 0x80 | 0xa3 | 0xb3] => drop(Item::take_data(descriptor, input)?),
            _ => return Err(Malformed("a descriptor is neither a ulong nor a symbol")),
        }
    }
}
