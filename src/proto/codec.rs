//! How gRPC's messages become bytes and come from them, as in `tonic-prost`, whose buffers begin with 8 KiB each way. Thousands of
//! streams are open at a time, and most say little: here a buffer is as long as what has been in it.

use std::marker::PhantomData;

use prost::Message;
use tonic::Status;
use tonic::codec::{BufferSettings, EncodeBuf, Encoder};
use tonic_prost::{ProstCodec, ProstDecoder};

/// A buffer begins with room for a short message, and messages that wait go out together once they are so long.
const BUFFER_SETTINGS: (usize, usize) = (64, 32 * 1024);

/// What the generated services and clients encode and decode with.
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

/// Encodes a message into as many bytes as it has.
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
