//! Passes messages to tonic as bytes, so that its code for a call is compiled once, not for each RPC.

use bytes::{Buf, BufMut, Bytes};
use futures_util::future::BoxFuture;
use kvd_api::error::{internal, unknown};
use prost::Message;
use tonic::client::Grpc;
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::codegen::http::uri::PathAndQuery;
use tonic::{Request, Response, Status};

use crate::proxy::CheckedChannel;

/// Calls the RPC at `path` once.
pub(crate) fn call<M: Message, T: Message + Default>(
    grpc: Grpc<CheckedChannel>,
    path: &'static str,
    request: Request<M>,
) -> impl Future<Output = Result<Response<T>, Status>> + use<M, T> {
    let response = send(grpc, path, request.map(|message| message.encode_to_vec()));
    async {
        let message = T::decode(response.await?).map_err(|error| internal(error.to_string()))?;
        Ok(Response::new(message))
    }
}

fn send(
    mut grpc: Grpc<CheckedChannel>,
    path: &'static str,
    request: Request<Vec<u8>>,
) -> BoxFuture<'static, Result<Bytes, Status>> {
    Box::pin(async move {
        // The text of the generated stubs, by which `retry.rs` knows that nothing was sent.
        grpc.ready().await.map_err(|error| unknown(format!("Service was not ready: {error}")))?;
        Ok(grpc.unary(request, PathAndQuery::from_static(path), Unchanged).await?.into_inner())
    })
}

/// The codec that leaves a message as it is.
struct Unchanged;

impl Codec for Unchanged {
    type Encode = Vec<u8>;
    type Decode = Bytes;
    type Encoder = Unchanged;
    type Decoder = Unchanged;

    fn encoder(&mut self) -> Unchanged {
        Unchanged
    }

    fn decoder(&mut self) -> Unchanged {
        Unchanged
    }
}

impl Encoder for Unchanged {
    type Item = Vec<u8>;
    type Error = Status;

    fn encode(&mut self, message: Vec<u8>, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        buffer.put_slice(&message);
        Ok(())
    }
}

impl Decoder for Unchanged {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        Ok(Some(buffer.copy_to_bytes(buffer.remaining())))
    }
}
