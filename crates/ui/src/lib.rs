//! The web page at `/ui`: its embedded files, and the router that serves them.
//!
//! ```text
//! GET /ui            308 to /ui/
//! GET /ui/           index.html
//! GET /ui/*.js …     the files of assets/, without a build step
//! GET /ui/*.md       the runbooks of the manual
//! GET /ui/port.json  the other endpoints of this port, so that the page calls only those
//! ```
//!
//! The page is a client like any other. It calls the port that it came from: the JSON gateway
//! (`/v3`), `/v1/members`, `/metrics` and the probes, with the token of the user who signs in. This
//! crate knows nothing of members or keys.
//!
//! Every response forbids the browser to load, run or call anything from elsewhere ([`CSP`]). It also
//! has an `ETag` of its content: the browser asks for each file at every load, and gets it only if
//! it has changed.

mod assets;
mod serve;

pub use assets::{ASSETS, Asset};
pub use serve::{CSP, Port, router};
