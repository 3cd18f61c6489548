//! One gRPC call, directly on `h2`. A tonic channel would cost the generator more than it costs the server.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use h2::client::{ResponseFuture, SendRequest};
use h2::{RecvStream, SendStream};
use kvd_api::call::GRPC_PREFIX_BYTES;
use prost::Message;
use tonic::Status;

/// A call that is open. Dropping it cancels the call.
pub struct Stream {
    requests: SendStream<Bytes>,
    response: ResponseFuture,
    /// `None` until the response's headers have arrived.
    body: Option<RecvStream>,
    buffer: BytesMut,
}

fn unavailable(error: h2::Error) -> Status {
    Status::unavailable(error.to_string())
}

impl Stream {
    pub fn open(
        connection: &mut SendRequest<Bytes>,
        head: http::Request<()>,
    ) -> Result<Stream, Status> {
        let (response, requests) = connection.send_request(head, false).map_err(unavailable)?;
        Ok(Stream { requests, response, body: None, buffer: BytesMut::new() })
    }

    pub fn send(&mut self, message: &impl Message) -> Result<(), Status> {
        self.requests.send_data(frame(message), false).map_err(unavailable)
    }

    /// Sends the only request of a unary call, and returns its reply.
    pub async fn exchange<M: Message + Default>(
        mut self,
        message: &impl Message,
    ) -> Result<M, Status> {
        self.requests.send_data(frame(message), true).map_err(unavailable)?;
        let reply = self.receive().await?;
        if let Some(body) = &mut self.body {
            body.trailers().await.map_err(unavailable)?;
        }
        Ok(reply)
    }

    /// Returns the next reply, or the status with which the call has ended. Cancelling this loses nothing.
    pub async fn receive<M: Message + Default>(&mut self) -> Result<M, Status> {
        let body = match &mut self.body {
            Some(body) => body,
            None => {
                let response = (&mut self.response).await.map_err(unavailable)?;
                if let Some(status) = Status::from_header_map(response.headers()) {
                    return Err(status);
                }
                self.body.insert(response.into_body())
            }
        };
        loop {
            if let Some(mut length) = self.buffer.get(1..GRPC_PREFIX_BYTES) {
                let end = GRPC_PREFIX_BYTES + length.get_u32() as usize;
                if self.buffer.len() >= end {
                    return M::decode(&self.buffer.split_to(end)[GRPC_PREFIX_BYTES..])
                        .map_err(|error| Status::data_loss(error.to_string()));
                }
            }
            let Some(chunk) = body.data().await.transpose().map_err(unavailable)? else {
                let trailers = body.trailers().await.map_err(unavailable)?;
                let status = trailers.as_ref().and_then(Status::from_header_map);
                return Err(status.unwrap_or_else(|| Status::unavailable("the call has no status")));
            };
            body.flow_control().release_capacity(chunk.len()).map_err(unavailable)?;
            self.buffer.put(chunk);
        }
    }
}

fn frame(message: &impl Message) -> Bytes {
    let encoded = message.encode_to_vec();
    [&[0][..], &(encoded.len() as u32).to_be_bytes(), &encoded].concat().into()
}
