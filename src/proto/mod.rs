//! The wire types: what `tests/generated.rs` makes of `proto/`, [`Record`], our stand-in for `mvccpb.KeyValue`, and [`txn`].
//!
//! Nothing here knows what a field means; `rpc` does. Everybody above may use this module.

mod block_checksum;
mod codec;
mod record_buf;
#[cfg_attr(not(feature = "full"), path = "redact/absent.rs")]
pub mod redact;
pub mod txn;

use std::fmt;
use std::hash::{Hash, Hasher};
use std::ops::Range;
use std::sync::Arc;

use bytes::{Buf, BufMut};
use prost::DecodeError;
use prost::encoding::{
    DecodeContext, WireType, decode_key, decode_varint, encode_varint, encoded_len_varint, skip_field,
};

use crate::base::mmap;
pub use block_checksum::BlockChecksums;
pub use codec::Codec;
pub use record_buf::Block;
use record_buf::RecordBuf;

/// etcd's package `mvccpb`; its `KeyValue` is [`Record`].
pub mod mvccpb {
    pub use super::Record as KeyValue;
    include!("../../proto/generated/mvccpb.rs");
}
/// etcd's package `authpb`.
pub mod authpb {
    include!("../../proto/generated/authpb.rs");
}
/// etcd's package `leasepb`.
pub mod leasepb {
    include!("../../proto/generated/leasepb.rs");
}
/// etcd's package `etcdserverpb`; the operations of its transactions are in [`txn`].
pub mod etcdserverpb {
    pub use super::txn::{RequestOp, ResponseOp, request_op, response_op};
    include!("../../proto/generated/etcdserverpb.rs");
}
/// etcd's package `v3lockpb`.
pub mod v3lockpb {
    include!("../../proto/generated/v3lockpb.rs");
}
/// etcd's package `v3electionpb`.
pub mod v3electionpb {
    include!("../../proto/generated/v3electionpb.rs");
}
/// What members say to each other; ours.
pub mod peer {
    include!("../../proto/generated/kelson_peer.rs");
}
/// How the keys are kept with which a member's files are encrypted; ours.
pub mod keys {
    include!("../../proto/generated/kelson_keys.rs");
}
/// What plugins for key management speak that were made for Kubernetes.
pub mod kms {
    include!("../../proto/generated/v2.rs");
}
/// Traces as OpenTelemetry's collectors take them.
pub mod traces {
    include!("../../proto/generated/opentelemetry.proto.collector.trace.v1.rs");
}
/// Profiles as `go tool pprof` reads them.
pub mod profile {
    include!("../../proto/generated/perftools.profiles.rs");
}

/// The encoded `FileDescriptorSet` of `proto/`, for gRPC reflection.
pub const DESCRIPTORS: &[u8] = include_bytes!("../../proto/generated/descriptors.bin");

/// One encoded `mvccpb.KeyValue`, shared and immutable.
///
/// A key's state is written once, when the change is applied; index, history, watch events, range answers, checkpoint
/// and snapshot file all use these same bytes. Cloning is a reference count.
///
/// Invariant: the bytes are a valid KeyValue in canonical form (fields in order, zero values absent), because only
/// [`Record::put`], [`Record::tombstone`], [`Record::from_bytes`] and decoding (which re-encodes) make one, and
/// [`Record::within`] finds one where it was put.
#[derive(Clone)]
pub struct Record(RecordBuf);

/// A record taken apart; `value` is a range into the record's bytes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Fields {
    /// Where the key lies.
    pub key: Range<usize>,
    /// Revision that made the key.
    pub create_revision: i64,
    /// Revision of the last change.
    pub mod_revision: i64,
    /// 1 when created, one more with each put.
    pub version: i64,
    /// Where the value lies.
    pub value: Range<usize>,
    /// Lease the key is attached to; 0 = none.
    pub lease: i64,
    /// Whether each field stood once, in the order of their numbers.
    ascending: bool,
}

/// Records that are asked of the disk at a time.
const PAGE_IN_BATCH: usize = 64;
/// A shorter value is compared with the fields around it: that is one look instead of two.
const SKIP_VERIFY_BYTES_MIN: usize = 512;

const KEY: u32 = 1;
const CREATE_REVISION: u32 = 2;
const MOD_REVISION: u32 = 3;
const VERSION: u32 = 4;
const VALUE: u32 = 5;
const LEASE: u32 = 6;

/// The values of a record to make; see [`Record::put`].
#[derive(Clone, Copy, Debug, Default)]
pub struct Put<'a> {
    /// The key; may be empty only in records imported from etcd's `--bump-revision`.
    pub key: &'a [u8],
    /// The value.
    pub value: &'a [u8],
    /// Revision that made the key.
    pub create_revision: i64,
    /// Revision of this change.
    pub mod_revision: i64,
    /// 1 when created.
    pub version: i64,
    /// 0 = none.
    pub lease: i64,
}

impl Put<'_> {
    fn encoded_len(&self) -> usize {
        bytes_len(self.key)
            + int_len(self.create_revision)
            + int_len(self.mod_revision)
            + int_len(self.version)
            + bytes_len(self.value)
            + int_len(self.lease)
    }
}

fn put_from_fields<'a>(bytes: &'a [u8], fields: &Fields) -> Put<'a> {
    Put {
        key: &bytes[fields.key.clone()],
        value: &bytes[fields.value.clone()],
        create_revision: fields.create_revision,
        mod_revision: fields.mod_revision,
        version: fields.version,
        lease: fields.lease,
    }
}

impl Record {
    /// Encodes a record.
    pub fn put(put: Put<'_>) -> Self {
        Self(RecordBuf::heap(put.encoded_len(), |mut out| {
            put_bytes(KEY, put.key, &mut out);
            put_int(CREATE_REVISION, put.create_revision, &mut out);
            put_int(MOD_REVISION, put.mod_revision, &mut out);
            put_int(VERSION, put.version, &mut out);
            put_bytes(VALUE, put.value, &mut out);
            put_int(LEASE, put.lease, &mut out);
            debug_assert!(out.is_empty(), "record length");
        }))
    }

    /// What a DELETE event carries: the key and the revision that deleted it.
    pub fn tombstone(key: &[u8], mod_revision: i64) -> Self {
        Self::put(Put { key, mod_revision, ..Put::default() })
    }

    /// Takes bytes from a checkpoint, snapshot file or peer.
    ///
    /// # Errors
    /// When they are not an encoded KeyValue. Bytes in another field order are accepted and re-encoded.
    pub fn from_bytes(bytes: &[u8]) -> Result<Self, DecodeError> {
        // What we or etcd wrote is canonical and taken as it is; canonical means that encoding it again changes nothing.
        let fields = Fields::parse(bytes)?;
        let put = put_from_fields(bytes, &fields);
        if put.encoded_len() == bytes.len() && fields.ascending {
            return Ok(Self(RecordBuf::copy_from_slice(bytes)));
        }
        Ok(Self::put(put))
    }

    /// The record whose bytes lie at `range` of a block. There must be one: who writes a block knows where it put them.
    pub fn from_block(block: &Arc<Block>, range: Range<usize>) -> Self {
        RecordBuf::from_block(block, range).map_or_else(Self::default, Self)
    }

    /// The block in which it lies, if it does not lie alone.
    pub fn block(&self) -> Option<&Arc<Block>> {
        self.0.block()
    }

    /// The block with the place there.
    pub fn block_range(&self) -> Option<(&Arc<Block>, Range<usize>)> {
        self.0.block_range()
    }

    /// How many bytes it has, without looking at them.
    #[inline]
    pub fn size(&self) -> usize {
        self.0.size()
    }

    /// What it takes on the heap: nothing, if it lies in a block.
    pub fn heap_bytes(&self) -> usize {
        if self.block().is_some() { 0 } else { size_of::<[usize; 2]>() + self.size() }
    }

    /// Whether there are more records than the memory holds, so that it pays to ask which are [at hand](Record::is_at_hand), and to
    /// [call for](Record::call_for) the others. It differs between members: it may decide how an answer is found, never which.
    #[inline]
    pub fn may_be_paged_out() -> bool {
        mmap::is_oversubscribed()
    }

    /// Whether its bytes can be read without waiting for a disk.
    pub fn is_resident(&self) -> bool {
        self.0.is_resident()
    }

    /// Lets the system begin to read its bytes, should they be on a disk.
    pub fn prefetch(&self) {
        if let Some((block, range)) = self.block_range() {
            block.prefetch(range);
        }
    }

    /// Reads records that may have to come from a disk, many at the same time.
    pub fn page_in(records: &[Self]) {
        for records in records.chunks(PAGE_IN_BATCH) {
            records.iter().for_each(Self::prefetch);
            records.iter().for_each(|record| mmap::page_in(record.unverified_bytes()));
        }
    }

    /// Counts its bytes as live in its block, if it has one; until [`Record::count_out`].
    pub fn mark_live(&self) {
        self.0.mark_live();
    }

    /// Counts its bytes as live no more.
    pub fn mark_dead(&self) {
        self.0.mark_dead();
    }

    /// The same record without its value, as `keys_only` answers it.
    pub fn without_value(&self) -> Self {
        let fields = self.fields();
        if fields.value.is_empty() {
            return self.clone();
        }
        // All but the value has been compared.
        Self::put(Put { value: &[], ..put_from_fields(self.unverified_bytes(), &fields) })
    }

    /// The encoded bytes, whether they are as they were written or not: to measure them or to have them brought, never to be believed.
    #[inline]
    pub fn unverified_bytes(&self) -> &[u8] {
        self.0.unverified_bytes()
    }

    /// The encoded bytes. Here as everywhere below, what comes from a file is [compared](Block::read) with its checksum.
    #[inline]
    pub fn as_bytes(&self) -> &[u8] {
        self.0.as_bytes()
    }

    /// The key.
    #[inline]
    pub fn key(&self) -> &[u8] {
        // The key is the first field, and keys are short: the usual case is two bytes before it.
        match self.unverified_bytes() {
            // The two are compared with the key.
            bytes @ [0x0a, len @ 0..0x80, ..] => &self.0.read(0..bytes.len().min(2 + usize::from(*len)))[2..],
            bytes => &bytes[self.fields().key],
        }
    }

    /// The value.
    pub fn value(&self) -> &[u8] {
        &self.as_bytes()[self.fields().value]
    }

    /// Revision that made the key.
    pub fn create_revision(&self) -> i64 {
        self.fields().create_revision
    }

    /// Revision of the last change.
    pub fn mod_revision(&self) -> i64 {
        self.fields().mod_revision
    }

    /// 1 when created, one more with each put; 0 in a tombstone.
    pub fn version(&self) -> i64 {
        self.fields().version
    }

    /// Lease id; 0 = none.
    pub fn lease(&self) -> i64 {
        self.fields().lease
    }

    /// The record taken apart, in one pass over its few field tags.
    pub fn fields(&self) -> Fields {
        let fields = Fields::parse(self.unverified_bytes());
        // What was looked at is compared before it is believed, and a long value, which may be on a disk, is not.
        match &fields {
            Ok(Fields { value, .. }) if value.len() >= SKIP_VERIFY_BYTES_MIN => {
                self.0.read(0..value.start);
                if value.end < self.size() {
                    self.0.read(value.end..self.size());
                }
            }
            _ => {
                self.as_bytes();
            }
        }
        fields.expect("a record holds a valid KeyValue")
    }

    fn as_put<'a>(&'a self, fields: &Fields) -> Put<'a> {
        put_from_fields(self.as_bytes(), fields)
    }
}

impl Fields {
    /// Takes encoded bytes apart, where no record is to be made of them.
    ///
    /// # Errors
    /// When they are not an encoded KeyValue.
    pub fn parse(bytes: &[u8]) -> Result<Self, DecodeError> {
        let mut rest = bytes;
        let mut fields =
            Self { key: 0..0, create_revision: 0, mod_revision: 0, version: 0, value: 0..0, lease: 0, ascending: true };
        let mut previous_tag = 0;
        while !rest.is_empty() {
            let (tag, wire_type) = decode_key(&mut rest)?;
            fields.ascending &= tag > previous_tag;
            previous_tag = tag;
            match (tag, wire_type) {
                (KEY | VALUE, WireType::LengthDelimited) => {
                    let len = usize::try_from(decode_varint(&mut rest)?).map_err(|_| truncated_error())?;
                    if len > rest.len() {
                        return Err(truncated_error());
                    }
                    let start = bytes.len() - rest.len();
                    rest.advance(len);
                    let range = start..start + len;
                    if tag == KEY { fields.key = range } else { fields.value = range }
                }
                (CREATE_REVISION, WireType::Varint) => fields.create_revision = decode_varint(&mut rest)? as i64,
                (MOD_REVISION, WireType::Varint) => fields.mod_revision = decode_varint(&mut rest)? as i64,
                (VERSION, WireType::Varint) => fields.version = decode_varint(&mut rest)? as i64,
                (LEASE, WireType::Varint) => fields.lease = decode_varint(&mut rest)? as i64,
                _ => skip_field(wire_type, tag, &mut rest, DecodeContext::default())?,
            }
        }
        Ok(fields)
    }
}

impl Default for Record {
    fn default() -> Self {
        Self(RecordBuf::copy_from_slice(&[]))
    }
}

impl PartialEq for Record {
    fn eq(&self, other: &Self) -> bool {
        self.as_bytes() == other.as_bytes()
    }
}

impl Eq for Record {}

impl Hash for Record {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.as_bytes().hash(state);
    }
}

impl fmt::Debug for Record {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let fields = self.fields();
        f.debug_struct("Record")
            .field("key", &self.key().escape_ascii().to_string())
            .field("create_revision", &fields.create_revision)
            .field("mod_revision", &fields.mod_revision)
            .field("version", &fields.version)
            .field("value_bytes", &fields.value.len())
            .field("lease", &fields.lease)
            .finish()
    }
}

impl prost::Message for Record {
    fn encode_raw(&self, buf: &mut impl BufMut) {
        buf.put_slice(self.as_bytes());
    }

    fn encoded_len(&self) -> usize {
        self.size()
    }

    fn clear(&mut self) {
        *self = Self::default();
    }

    fn merge_field(
        &mut self,
        tag: u32,
        wire_type: WireType,
        buf: &mut impl Buf,
        ctx: DecodeContext,
    ) -> Result<(), DecodeError> {
        let fields = self.fields();
        let mut put = self.as_put(&fields);
        let mut owned = Vec::new();
        match tag {
            KEY | VALUE => {
                prost::encoding::bytes::merge(wire_type, &mut owned, buf, ctx)?;
                if tag == KEY { put.key = &owned } else { put.value = &owned }
            }
            CREATE_REVISION => prost::encoding::int64::merge(wire_type, &mut put.create_revision, buf, ctx)?,
            MOD_REVISION => prost::encoding::int64::merge(wire_type, &mut put.mod_revision, buf, ctx)?,
            VERSION => prost::encoding::int64::merge(wire_type, &mut put.version, buf, ctx)?,
            LEASE => prost::encoding::int64::merge(wire_type, &mut put.lease, buf, ctx)?,
            _ => return skip_field(wire_type, tag, buf, ctx),
        }
        *self = Self::put(put);
        Ok(())
    }
}

fn truncated_error() -> DecodeError {
    // prost keeps the constructor of its error to itself; decoding a truncated varint makes the same kind.
    decode_varint(&mut &[0x80u8][..]).expect_err("a lone continuation byte is not a varint")
}

fn bytes_len(bytes: &[u8]) -> usize {
    if bytes.is_empty() { 0 } else { 1 + encoded_len_varint(bytes.len() as u64) + bytes.len() }
}

fn int_len(int: i64) -> usize {
    if int == 0 { 0 } else { 1 + encoded_len_varint(int as u64) }
}

fn put_bytes(tag: u32, bytes: &[u8], out: &mut impl BufMut) {
    if !bytes.is_empty() {
        prost::encoding::encode_key(tag, WireType::LengthDelimited, out);
        encode_varint(bytes.len() as u64, out);
        out.put_slice(bytes);
    }
}

fn put_int(tag: u32, int: i64, out: &mut impl BufMut) {
    if int != 0 {
        prost::encoding::encode_key(tag, WireType::Varint, out);
        encode_varint(int as u64, out);
    }
}

#[cfg(test)]
mod tests {
    use prost::Message;

    use super::*;

    /// A KeyValue as prost itself would generate it.
    #[derive(Clone, PartialEq, prost::Message)]
    struct ProstKeyValue {
        #[prost(bytes = "vec", tag = "1")]
        key: Vec<u8>,
        #[prost(int64, tag = "2")]
        create_revision: i64,
        #[prost(int64, tag = "3")]
        mod_revision: i64,
        #[prost(int64, tag = "4")]
        version: i64,
        #[prost(bytes = "vec", tag = "5")]
        value: Vec<u8>,
        #[prost(int64, tag = "6")]
        lease: i64,
    }

    proptest::proptest! {
        #[test]
        fn record_encoding_matches_prost(
            key in proptest::collection::vec(proptest::prelude::any::<u8>(), 0..300),
            value in proptest::collection::vec(proptest::prelude::any::<u8>(), 0..300),
            ints in proptest::array::uniform4(proptest::prelude::any::<i64>()),
        ) {
            let [create_revision, mod_revision, version, lease] = ints;
            let plain = ProstKeyValue { key: key.clone(), create_revision, mod_revision, version, value: value.clone(), lease };
            let record = Record::put(Put { key: &key, value: &value, create_revision, mod_revision, version, lease });
            proptest::prop_assert_eq!(record.as_bytes(), plain.encode_to_vec());
            proptest::prop_assert_eq!(record.key(), &key[..]);
            proptest::prop_assert_eq!(record.value(), &value[..]);
            proptest::prop_assert_eq!(record.lease(), lease);
            proptest::prop_assert_eq!(&Record::decode(&plain.encode_to_vec()[..]).unwrap(), &record);
            proptest::prop_assert_eq!(&Record::from_bytes(record.as_bytes()).unwrap(), &record);
            // The same fields, the value first: not canonical, and read all the same.
            let mut reordered = Vec::new();
            put_bytes(VALUE, &value, &mut reordered);
            reordered.extend(ProstKeyValue { value: Vec::new(), ..plain.clone() }.encode_to_vec());
            proptest::prop_assert_eq!(&Record::from_bytes(&reordered).unwrap(), &record);
            let key_only = record.without_value();
            proptest::prop_assert_eq!(key_only.key(), &key[..]);
            proptest::prop_assert!(key_only.value().is_empty());
        }

        #[test]
        fn arbitrary_bytes_do_not_panic(
            bytes in proptest::collection::vec(proptest::prelude::any::<u8>(), 0..64),
        ) {
            if let Ok(record) = Record::from_bytes(&bytes) {
                let _fields = record.fields();
            }
        }
    }
}
