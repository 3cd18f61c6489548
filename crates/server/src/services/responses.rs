//! Builds and sends responses that may be large.

pub(crate) mod events;
pub(crate) mod fragments;
pub(crate) mod joined;
pub(crate) mod layout;
pub(crate) mod long;
pub(crate) mod reads;
