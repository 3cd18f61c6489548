//! Text files as editors and shells save them: UTF-8 or, on Windows, UTF-16, perhaps with a byte order mark.

use std::io;
use std::path::Path;

use crate::settings_file;

/// Maximum number of brackets that are open at the same time.
const DEPTH_MAX: usize = 100;

/// Reads a text file for a start, as [`settings_file::load`] does.
pub fn load(path: &Path) -> io::Result<String> {
    decode(settings_file::load(path)?)
}

/// Reads the current content of a text file.
pub fn read(path: &Path) -> io::Result<String> {
    decode(settings_file::reload(path)?)
}

/// Decodes the content of a text file.
///
/// Fails if it is neither UTF-8 nor UTF-16.
pub fn decode(bytes: Vec<u8>) -> io::Result<String> {
    match bytes.as_slice() {
        [0xff, 0xfe, rest @ ..] => decode_utf16(rest, u16::from_le_bytes),
        [0xfe, 0xff, rest @ ..] => decode_utf16(rest, u16::from_be_bytes),
        [0xef, 0xbb, 0xbf, rest @ ..] => String::from_utf8(rest.to_vec()).map_err(io::Error::other),
        _ => String::from_utf8(bytes).map_err(io::Error::other),
    }
}

/// Checks that YAML lists and maps are not nested too deeply. The time that the YAML library needs grows
/// with the square of the open brackets.
pub fn check_depth(text: &str) -> io::Result<()> {
    let mut open = 0_usize;
    for byte in text.bytes() {
        match byte {
            b'[' | b'{' => open += 1,
            b']' | b'}' => open = open.saturating_sub(1),
            _ => {}
        }
        if open > DEPTH_MAX {
            let what = format!("brackets are nested more than {DEPTH_MAX} levels deep");
            return Err(io::Error::other(what));
        }
    }
    Ok(())
}

fn decode_utf16(bytes: &[u8], unit: fn([u8; 2]) -> u16) -> io::Result<String> {
    let (pairs, rest) = bytes.as_chunks::<2>();
    let units: Vec<u16> = pairs.iter().copied().map(unit).collect();
    match String::from_utf16(&units) {
        Ok(text) if rest.is_empty() => Ok(text),
        _ => Err(io::Error::new(io::ErrorKind::InvalidData, "it is not UTF-16")),
    }
}
