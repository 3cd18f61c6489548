//! Splits a protobuf message into its fields, without a schema.

use prost::encoding::{WireType, decode_key, decode_varint};

/// The content of a field.
#[derive(Clone, Copy)]
pub(super) enum Content<'m> {
    Number(u64),
    /// A text, bytes or a message.
    Bytes(&'m [u8]),
}

/// The fields of a message with their numbers, in the order of the message.
pub(super) struct Fields<'m>(pub(super) Vec<(u32, Content<'m>)>);

impl<'m> Fields<'m> {
    /// Returns `None` if `message` is none.
    pub(super) fn read(mut message: &'m [u8]) -> Option<Fields<'m>> {
        let mut fields = Vec::new();
        while !message.is_empty() {
            let (number, wire_type) = decode_key(&mut message).ok()?;
            let content = match wire_type {
                WireType::Varint => Content::Number(decode_varint(&mut message).ok()?),
                WireType::LengthDelimited => {
                    let length = usize::try_from(decode_varint(&mut message).ok()?).ok()?;
                    Content::Bytes(message.split_off(..length)?)
                }
                WireType::SixtyFourBit => {
                    Content::Number(u64::from_le_bytes(message.split_off(..8)?.try_into().ok()?))
                }
                // Kubernetes has no such fields.
                WireType::ThirtyTwoBit | WireType::StartGroup | WireType::EndGroup => return None,
            };
            fields.push((number, content));
        }
        Some(Fields(fields))
    }

    pub(super) fn get(&self, number: u32) -> Option<Content<'m>> {
        self.0.iter().rfind(|(candidate, _)| *candidate == number).map(|(_, content)| *content)
    }

    /// Returns the bytes of a field. They are empty if it is missing.
    pub(super) fn bytes(&self, number: u32) -> &'m [u8] {
        match self.get(number) {
            Some(Content::Bytes(bytes)) => bytes,
            _ => &[],
        }
    }

    /// Returns the number in a field, or 0 if it is missing.
    pub(super) fn number(&self, number: u32) -> i64 {
        match self.get(number) {
            Some(Content::Number(value)) => value.cast_signed(),
            _ => 0,
        }
    }
}
