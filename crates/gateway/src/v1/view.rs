//! `/v1/view`: shows a value as kvctl does, for the web UI. It reads no key: the value is the body.

use std::sync::Arc;

use axum::extract::{Query, Request, State};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use http::{Method, header};
use kvd_api::pb::etcdserverpb::StatusRequest;
use kvd_api::unread::keeping;
use kvd_viewer::Viewer;
use prost::Message;
use serde::Deserialize;
use serde_json::json;

use crate::call::{self, Stage};
use crate::error::{Error, JSON, Result};
use crate::login::STATUS;
use crate::v3::Gateway;
use crate::v3::transcoder::{VALUE_BYTES, run_long};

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
        return Err(Error::MethodNotAllowed);
    }
    let (head, transcoder, body) = gateway.open(request);
    let value = body.whole().await?;
    let rpcs = &transcoder.rpcs;
    // Only users may give the member work.
    let status = call::one(StatusRequest {}.encode_to_vec().into());
    call::call(rpcs, STATUS, &head, status, None)
        .await?
        .next()
        .await?;
    // Each byte can be a value of the tree.
    let bytes = value.len() as u64;
    let memory = rpcs
        .reserve(&transcoder.peer, Stage::Decoding, bytes * VALUE_BYTES)
        .await?;
    let text = run_long(&**rpcs, &transcoder.peer, bytes, move || {
        keeping(render(&options, &value), memory)
    })
    .await?;
    Ok(([(header::CONTENT_TYPE, JSON)], transcoder.respond(text)).into_response())
}

fn render(options: &Options, value: &Bytes) -> String {
    let viewer = Viewer {
        salt: options.salt,
        shows_secrets: options.show_secrets,
        ..Viewer::default()
    };
    let view = viewer
        .view(value)
        .map(|view| json!({ "yaml": view.yaml, "title": view.title, "is_secret": view.is_secret }));
    format!("{}\n", json!({ "object": view }))
}
