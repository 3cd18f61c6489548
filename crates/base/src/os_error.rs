//! Recovers an operating system error that has been reduced to text.
//!
//! sled formats the errors that it passes on, which drops their codes. Wherever the original [`io::Error`] is
//! available, use its code or kind instead.

use std::io;

/// Returns the last operating system error in `text`, or `None` if there is none. Earlier ones may be part of
/// a path.
pub fn from_text(text: &str) -> Option<io::Error> {
    let (_, rest) = text.rsplit_once(" (os error ")?;
    let (code, _) = rest.split_once(')')?;
    Some(io::Error::from_raw_os_error(code.parse().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_code_of_a_real_error_is_recovered() {
        let error = std::fs::read("/").expect_err("a directory");
        let recovered = from_text(&format!("/a (os error 5)/b: {error}")).expect("a code");
        assert_eq!(recovered.raw_os_error(), error.raw_os_error());
        assert!(from_text("Input/output error").is_none());
    }
}
