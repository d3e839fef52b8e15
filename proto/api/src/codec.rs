//! Protobuf codec with small buffers for the client protocol.
//!
//! Each session is a mostly idle stream that stays open for days and holds two of these buffers for
//! its entire lifetime. A buffer grows when a message does not fit.

use std::marker::PhantomData;

use prost::Message;
use tonic::codec::{BufferSettings, Codec};
use tonic_prost::{ProstDecoder, ProstEncoder};

/// Initial buffer size in bytes; tonic's default is 8 KiB.
const BUFFER_BYTES: usize = 128;
/// Number of bytes buffered before yielding to the connection; same as tonic's default.
const YIELD_BYTES: usize = 32 << 10;

/// Protobuf codec with small initial buffers. See the module documentation.
#[derive(Clone, Debug)]
pub struct SmallBuffers<T, U>(PhantomData<(T, U)>);

impl<T, U> Default for SmallBuffers<T, U> {
    fn default() -> Self {
        Self(PhantomData)
    }
}

impl<T, U> Codec for SmallBuffers<T, U>
where
    T: Message + Send + 'static,
    U: Message + Default + Send + 'static,
{
    type Encode = T;
    type Decode = U;
    type Encoder = ProstEncoder<T>;
    type Decoder = ProstDecoder<U>;

    fn encoder(&mut self) -> Self::Encoder {
        ProstEncoder::new(BufferSettings::new(BUFFER_BYTES, YIELD_BYTES))
    }

    fn decoder(&mut self) -> Self::Decoder {
        ProstDecoder::new(BufferSettings::new(BUFFER_BYTES, YIELD_BYTES))
    }
}
