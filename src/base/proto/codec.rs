//! A gRPC codec whose buffers start small and grow on demand. `tonic-prost` starts with 8 KiB per
//! direction, which is wasteful when thousands of mostly quiet streams are open.

use std::marker::PhantomData;

use prost::Message;
use tonic::Status;
use tonic::codec::{BufferSettings, EncodeBuf, Encoder};
use tonic_prost::{ProstCodec, ProstDecoder};

/// The initial buffer size, and the size at which buffered messages are sent.
const BUFFER_SETTINGS: (usize, usize) = (64, 32 * 1024);

/// The codec of the generated services and clients.
#[derive(Clone, Copy, Debug)]
pub struct Codec<T, U>(PhantomData<(T, U)>);

impl<T, U> Default for Codec<T, U> {
    fn default() -> Self {
        Self(PhantomData)
    }
}

impl<T, U> tonic::codec::Codec for Codec<T, U>
where
    T: Message + Send + 'static,
    U: Message + Default + Send + 'static,
{
    type Encode = T;
    type Decode = U;
    type Encoder = ExactSizeEncoder<T>;
    type Decoder = ProstDecoder<U>;

    fn encoder(&mut self) -> ExactSizeEncoder<T> {
        ExactSizeEncoder(PhantomData)
    }

    fn decoder(&mut self) -> ProstDecoder<U> {
        ProstCodec::<T, U>::raw_decoder(BufferSettings::new(BUFFER_SETTINGS.0, BUFFER_SETTINGS.1))
    }
}

/// An encoder that reserves exactly the encoded length of each message.
#[derive(Clone, Copy, Debug)]
pub struct ExactSizeEncoder<T>(PhantomData<T>);

impl<T: Message> Encoder for ExactSizeEncoder<T> {
    type Item = T;
    type Error = Status;

    fn encode(&mut self, message: T, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        buffer.reserve(message.encoded_len());
        message.encode_raw(buffer);
        Ok(())
    }

    fn buffer_settings(&self) -> BufferSettings {
        BufferSettings::new(BUFFER_SETTINGS.0, BUFFER_SETTINGS.1)
    }
}
