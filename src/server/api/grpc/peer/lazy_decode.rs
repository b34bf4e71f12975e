//! Lazily decoded peer messages: only the envelope is read until the sender is authenticated.
//!
//! A log entry can be encoded in two bytes, so a message of the maximum size can hold 30 million.
//! Decoding it takes gigabytes of memory and blocks the Raft thread for a second, and any host that
//! reaches the peer port can send one. Only messages with entries may be that large, so the peer
//! service receives those as a [`LazyMessage`].

use bytes::{Buf, BufMut, Bytes};
use kelson_base::proto::peer::Envelope;
use prost::encoding::{DecodeContext, WireType, skip_field};
use prost::{DecodeError, Message};
use tonic::Status;

/// First byte of every peer message: field 1, length-delimited. A one-byte length follows.
const ENVELOPE_TAG: u8 = 0x0a;

/// An encoded peer message.
#[derive(Clone, Debug, Default)]
pub(crate) struct LazyMessage(Bytes);

impl LazyMessage {
    /// Wraps an already decoded message by encoding it again.
    pub(crate) fn from_message(message: &impl Message) -> Self {
        Self(message.encode_to_vec().into())
    }

    /// Decodes only the envelope, which names the claimed sender.
    pub(crate) fn envelope(&self) -> Option<Envelope> {
        let (prefix, rest) = self.0.split_first_chunk::<2>()?;
        let [ENVELOPE_TAG, len] = *prefix else { return None };
        Envelope::decode(rest.get(..usize::from(len))?).ok()
    }

    /// Decodes the whole message.
    ///
    /// # Errors
    /// Fails if the message is malformed.
    pub(crate) fn into_decoded<M: Message + Default>(self) -> Result<M, Status> {
        M::decode(self.0).map_err(|error| Status::internal(error.to_string()))
    }
}

impl Message for LazyMessage {
    fn decode(mut bytes: impl Buf) -> Result<Self, DecodeError> {
        Ok(Self(bytes.copy_to_bytes(bytes.remaining())))
    }

    fn encode_raw(&self, buf: &mut impl BufMut) {
        buf.put_slice(&self.0);
    }

    fn encoded_len(&self) -> usize {
        self.0.len()
    }

    /// Skips the field, because this type has no fields of its own.
    fn merge_field(
        &mut self,
        field: u32,
        wire_type: WireType,
        buf: &mut impl Buf,
        ctx: DecodeContext,
    ) -> Result<(), DecodeError> {
        skip_field(wire_type, field, buf, ctx)
    }

    fn clear(&mut self) {
        self.0.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kelson_base::proto::peer::{AppendRequest, Entry};

    #[test]
    fn envelope_is_read_without_decoding_the_rest() {
        let envelope = Envelope {
            cluster_id: 1,
            from: u64::MAX,
            to: 3,
            group: u32::MAX,
            secret: u64::MAX,
            is_bootstrapping: true,
        };
        let request =
            AppendRequest { envelope: Some(envelope), entries: vec![Entry::default(); 9], ..AppendRequest::default() };
        let lazy = LazyMessage::decode(&*request.encode_to_vec()).unwrap();
        assert_eq!((lazy.envelope(), lazy.encoded_len()), (Some(envelope), request.encoded_len()));
        assert_eq!(lazy.into_decoded::<AppendRequest>().unwrap(), request);

        let envelope_only =
            LazyMessage::from_message(&AppendRequest { envelope: Some(envelope), ..AppendRequest::default() });
        let lazy = LazyMessage([&envelope_only.0[..], &[0xff]].concat().into());
        assert_eq!(lazy.envelope(), Some(envelope));
        assert!(lazy.into_decoded::<AppendRequest>().is_err());
        for malformed in [&b""[..], &[ENVELOPE_TAG], &[ENVELOPE_TAG, 9, 9], &[0x12, 0]] {
            assert_eq!(LazyMessage(malformed.into()).envelope(), None);
        }
    }
}
