//! Errors of the operating system in Go's words.

use std::io;

/// Returns the text without its capital letter and its number: `no such file or directory`.
pub fn os_error(err: &io::Error) -> String {
    let message = err.to_string();
    let text = message.split(" (os error").next().unwrap_or(&message);
    let mut letters = text.chars();
    match letters.next() {
        Some(first) => first.to_lowercase().chain(letters).collect(),
        None => String::new(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_of_files_read_as_in_go() {
        let err = io::Error::from_raw_os_error(2);
        assert_eq!(os_error(&err), "no such file or directory");
    }
}
