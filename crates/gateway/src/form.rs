//! Reads query strings and form bodies as Go's `net/url` does. They may contain any bytes, not only
//! UTF-8.

use bytes::Bytes;

/// The parameters of a query or form, in order. If a name is repeated, its first value is used.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Form(Vec<(Vec<u8>, Bytes)>);

impl Form {
    /// Appends the names and values of `text`.
    ///
    /// Fails with Go's error text if `text` is malformed.
    pub(crate) fn parse(&mut self, text: &[u8]) -> Result<(), String> {
        for part in text.split(|byte| *byte == b'&') {
            if part.contains(&b';') {
                return Err("invalid semicolon separator in query".to_owned());
            }
            if part.is_empty() {
                continue;
            }
            let mut name_and_value = part.splitn(2, |byte| *byte == b'=');
            let name = unescape(name_and_value.next().unwrap_or_default(), true)?;
            let value = unescape(name_and_value.next().unwrap_or_default(), true)?;
            self.0.push((name, value.into()));
        }
        Ok(())
    }

    /// The names in order.
    pub(crate) fn names(&self) -> impl Iterator<Item = &[u8]> {
        self.0.iter().map(|(name, _)| &name[..])
    }

    /// The value of `name`, if present.
    pub(crate) fn get(&self, name: &str) -> Option<&Bytes> {
        let (_, value) = self.0.iter().find(|(field, _)| field == name.as_bytes())?;
        Some(value)
    }
}

/// Decodes percent-encoding. With `plus_is_space`, also decodes `+` as a space, as forms require.
///
/// Fails with Go's error text if an escape is invalid.
pub(crate) fn unescape(text: &[u8], plus_is_space: bool) -> Result<Vec<u8>, String> {
    let mut decoded_bytes = Vec::with_capacity(text.len());
    let mut rest = text;
    while let Some((&byte, after)) = rest.split_first() {
        match byte {
            b'%' => {
                let digits = after.get(..2).and_then(|two| std::str::from_utf8(two).ok());
                let value = digits
                    .filter(|digits| digits.bytes().all(|byte| byte.is_ascii_hexdigit()))
                    .and_then(|digits| u8::from_str_radix(digits, 16).ok());
                let Some(value) = value else {
                    let escape = String::from_utf8_lossy(&rest[..rest.len().min(3)]);
                    return Err(format!("invalid URL escape {escape:?}"));
                };
                decoded_bytes.push(value);
                rest = &after[2..];
            }
            b'+' if plus_is_space => {
                decoded_bytes.push(b' ');
                rest = after;
            }
            byte => {
                decoded_bytes.push(byte);
                rest = after;
            }
        }
    }
    Ok(decoded_bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn forms_are_read_as_go_does() {
        let mut form = Form::default();
        form.parse(b"value=a+b%20%26%ff&&x&value=second&y=1=2").unwrap();
        assert_eq!(form.get("value").unwrap(), &b"a b &\xff"[..]);
        assert_eq!(form.get("x").unwrap(), "");
        assert_eq!(form.get("y").unwrap(), "1=2");
        assert_eq!(form.get("z"), None);
        for (text, error) in [
            (&b"a=%zz1"[..], "invalid URL escape \"%zz\""),
            (b"a=%+1", "invalid URL escape \"%+1\""),
            (b"a=1%f", "invalid URL escape \"%f\""),
            (b"a;b", "invalid semicolon separator in query"),
        ] {
            assert_eq!(Form::default().parse(text).unwrap_err(), error);
        }
    }
}
