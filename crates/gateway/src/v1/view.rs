//! `/v1/view`: shows a value as kvctl does, for the web UI. It reads no key: the value is the body.

use std::sync::Arc;

use axum::extract::{Query, Request, State};
use axum::response::{IntoResponse, Response};
use http::{Method, header};
use kvd_api::pb::kvdpb::{Report, ViewRequest};
use kvd_api::unread::attach_guard;
use prost::Message;
use serde::Deserialize;

use super::context::demand_login;
use crate::call;
use crate::error::{Error, JSON, Result, method_not_post};
use crate::v3::Gateway;

const VIEW_RPC: &str = "/kvdpb.Operations/View";

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct Options {
    salt: u64,
    show_secrets: bool,
}

pub(crate) async fn view(
    State(gateway): State<Arc<Gateway>>,
    Query(options): Query<Options>,
    request: Request,
) -> Result<Response> {
    if request.method() != Method::POST {
        return Ok(method_not_post());
    }
    let (head, transcoder, body) = gateway.open(request);
    let request = ViewRequest {
        value: body.read_all().await?,
        salt: options.salt,
        show_secrets: options.show_secrets,
    };
    let message = call::single_message(request.encode_to_vec().into());
    let mut replies =
        call::call(&transcoder.rpcs, VIEW_RPC, &head, message, None).await.map_err(demand_login)?;
    let reply = replies.next().await?.unwrap_or_default();
    let text = transcoder
        .convert(reply, |reply| {
            Report::decode(reply.clone()).map(|report| attach_guard(report.text, reply))
        })
        .await?
        .map_err(|error| Error::BadReply(error.to_string()))?;
    Ok(([(header::CONTENT_TYPE, JSON)], transcoder.respond(text)).into_response())
}
