//! `--if-absent` and `--if-mod-rev`: a put or delete that requires its key to have a given mod revision.
//!
//! A missing key has the mod revision 0.

use kvd_client::pb::response_op::Response;
use kvd_client::pb::{DeleteRangeResponse, PutResponse, ResponseHeader};
use kvd_client::{Client, Compare, DeleteOptions, Op, PutOptions, Txn};

use crate::commands::output::key_excerpt;
use crate::failure::{CONDITION_FAILED, Failure};

/// Puts a key, unconditionally if `mod_revision` is `None`.
pub(super) async fn put(
    client: &Client,
    key: &[u8],
    value: &[u8],
    options: PutOptions,
    mod_revision: Option<i64>,
) -> Result<PutResponse, Failure> {
    let Some(mod_revision) = mod_revision else {
        return Ok(client.put(key, value, options).await?);
    };
    match run_if(client, key, mod_revision, Op::put(key, value, options)).await? {
        (header, Some(Response::ResponsePut(put))) => Ok(PutResponse { header, ..put }),
        _ => Err(missing_result()),
    }
}

/// Deletes a key, unconditionally if `mod_revision` is `None`.
pub(super) async fn delete(
    client: &Client,
    key: &[u8],
    options: DeleteOptions,
    mod_revision: Option<i64>,
) -> Result<DeleteRangeResponse, Failure> {
    let Some(mod_revision) = mod_revision else {
        return Ok(client.delete(key, options).await?);
    };
    match run_if(client, key, mod_revision, Op::delete(key, options)).await? {
        (header, Some(Response::ResponseDeleteRange(delete))) => {
            Ok(DeleteRangeResponse { header, ..delete })
        }
        _ => Err(missing_result()),
    }
}

async fn run_if(
    client: &Client,
    key: &[u8],
    mod_revision: i64,
    op: Op,
) -> Result<(Option<ResponseHeader>, Option<Response>), Failure> {
    let txn = Txn::new().when([Compare::mod_revision(key).equal(mod_revision)]).and_then([op]);
    let mut response = client.txn(txn).await?;
    if response.succeeded {
        return Ok((response.header, response.responses.pop().and_then(|it| it.response)));
    }
    let key = key_excerpt(key);
    let message = match mod_revision {
        0 => format!("{key} already exists: nothing was changed"),
        _ => format!("{key} is not at mod revision {mod_revision}: nothing was changed"),
    };
    Err(Failure::new(CONDITION_FAILED, message))
}

fn missing_result() -> Failure {
    Failure::error("the write was applied, but the server's response contains no result")
}
