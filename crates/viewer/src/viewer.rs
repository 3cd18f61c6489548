//! Recognises the values of an API server, and hides the data of Secrets.

use std::borrow::Cow;
use std::hash::{DefaultHasher, Hash, Hasher as _};

use kvd_base::amounts::size;
use serde_yaml_ng::{Mapping, Value};

use crate::schema::{BUILT_IN, OBJECT, Schema};
use crate::wire::Fields;
use crate::{cbor, decode, frame, yaml};

const MAGIC: &[u8] = b"k8s\0";
/// The start of `k8s:enc:PROVIDER:VERSION:KEY:` and the encrypted bytes.
const ENCRYPTED: &[u8] = b"k8s:enc:";
pub(super) const SECRET: &str = "Secret";
pub(super) const SECRET_LIST: &str = "SecretList";
/// The hidden fields of a Secret and its metadata. `kubectl apply` keeps a copy of the data in an annotation.
pub(super) const HIDDEN_FIELDS: [&str; 3] = ["data", "stringData", "annotations"];

/// Shows the values of an API server.
#[derive(Default)]
pub struct Viewer {
    /// Types that take precedence over the built-in ones.
    pub schema: Schema,
    /// True if the data of Secrets is shown.
    pub shows_secrets: bool,
    /// Goes into the marks of hidden values. With a random one, a mark does not help to guess a value.
    pub salt: u64,
}

/// A value of an API server, for people.
pub struct View {
    /// The object, or a line about an encrypted one.
    pub yaml: String,
    /// Its kind and name.
    pub title: String,
    /// True for a Secret, hidden or not.
    pub is_secret: bool,
}

impl Viewer {
    /// Returns the view of a value of Kubernetes, or `None` for any other value.
    pub fn view(&self, value: &[u8]) -> Option<View> {
        if !value.starts_with(frame::MAGIC) {
            return self.view_unframed(value);
        }
        // The bytes of an unreadable frame are never shown, because they may contain a Secret's data.
        frame::read(value).and_then(|object| self.view_unframed(&object)).or_else(|| {
            let title = format!(
                "<compressed object that is damaged, unknown or above {}, {}>",
                size(frame::OBJECT_BYTES_MAX),
                self.mark(value)
            );
            Some(View { yaml: format!("{title}\n"), title, is_secret: false })
        })
    }

    fn view_unframed(&self, value: &[u8]) -> Option<View> {
        if let Some(title) = self.encrypted(value) {
            return Some(View { yaml: format!("{title}\n"), title, is_secret: false });
        }
        if let Some(envelope) = value.strip_prefix(MAGIC) {
            return self.object(self.unwrap_envelope(envelope)?);
        }
        if let Some(mut item) = value.strip_prefix(cbor::MAGIC) {
            return self.parsed(cbor::read(&mut item, 0), value);
        }
        let text = str::from_utf8(value)
            .ok()
            .filter(|text| text.contains("apiVersion"))?
            .trim_start_matches('\u{feff}');
        if text.trim_start().starts_with('{') {
            return self.parsed(serde_json::from_str(text).ok(), value);
        }
        yaml::view(self, text)
    }

    /// Returns a value of Kubernetes as YAML, or `None` for any other value.
    pub fn yaml(&self, value: &[u8]) -> Option<String> {
        self.view(value).map(|view| view.yaml)
    }

    /// Returns a value of Kubernetes as YAML, and any other value as it is.
    pub fn text<'v>(&self, value: &'v [u8]) -> Cow<'v, [u8]> {
        self.yaml(value).map_or(Cow::Borrowed(value), |yaml| Cow::Owned(yaml.into_bytes()))
    }

    /// Returns the kind and name of a value of Kubernetes, and any other value as it is.
    pub fn title<'v>(&self, value: &'v [u8]) -> Cow<'v, [u8]> {
        self.view(value).map_or(Cow::Borrowed(value), |view| Cow::Owned(view.title.into_bytes()))
    }

    fn encrypted(&self, value: &[u8]) -> Option<String> {
        let provider = value.strip_prefix(ENCRYPTED)?.split(|byte| *byte == b':').next()?;
        let provider = String::from_utf8_lossy(&provider[..provider.len().min(16)]);
        let size = size(value.len() as u64);
        let mark = self.mark(value);
        Some(format!("<encrypted with {provider}, {size}, {mark}>"))
    }

    /// Shows the object in `value`. A Secret that could not be parsed is hidden as a whole.
    fn parsed(&self, object: Option<Value>, value: &[u8]) -> Option<View> {
        if let Some(object) = object {
            return self.object(object);
        }
        let text = String::from_utf8_lossy(value);
        names_secret(&text).then(|| View {
            yaml: if self.shows_secrets { format!("{text}\n") } else { self.hidden(value) + "\n" },
            title: SECRET.to_owned(),
            is_secret: true,
        })
    }

    /// Hides the data of a Secret, or of those in a list. Returns false if there is none.
    fn hide_secrets(&self, object: &mut Value) -> bool {
        if object["kind"] == SECRET {
            self.hide_data(object);
            return true;
        }
        // The items of such a list have no kind.
        let is_secret_list = object["kind"] == SECRET_LIST;
        let mut has_secret = is_secret_list;
        let items = object.get_mut("items").and_then(Value::as_sequence_mut);
        for item in items.into_iter().flatten() {
            if is_secret_list {
                self.hide_data(item);
            } else {
                has_secret |= self.hide_secrets(item);
            }
        }
        has_secret
    }

    fn hide_data(&self, secret: &mut Value) {
        if !self.shows_secrets {
            for field in HIDDEN_FIELDS {
                self.hide(secret.get_mut(field));
                self.hide(secret.get_mut("metadata").and_then(|it| it.get_mut(field)));
            }
        }
    }

    fn object(&self, mut object: Value) -> Option<View> {
        object["apiVersion"].as_str()?;
        let name = object["metadata"]["name"].as_str().unwrap_or_default();
        let title = format!("{} {name}", object["kind"].as_str()?);
        // As kubectl does, because they are longer than the object.
        if let Some(Value::Mapping(metadata)) = object.get_mut("metadata") {
            metadata.shift_remove("managedFields");
        }
        let is_secret = self.hide_secrets(&mut object);
        let yaml = serde_yaml_ng::to_string(&object).ok()?;
        Some(View { yaml, title, is_secret })
    }

    /// Reads a `runtime.Unknown`: field 1 has the API version and the kind, and field 2 the object.
    fn unwrap_envelope(&self, envelope: &[u8]) -> Option<Value> {
        let envelope = Fields::read(envelope)?;
        let types = Fields::read(envelope.bytes(1))?;
        let [api_version, kind] = [1, 2].map(|number| String::from_utf8_lossy(types.bytes(number)));
        if kind.is_empty() {
            return None;
        }
        let mut object = Mapping::new();
        object.insert("apiVersion".into(), api_version.as_ref().into());
        object.insert("kind".into(), kind.as_ref().into());
        match Fields::read(envelope.bytes(2)) {
            Some(fields) => {
                let (schema, name) = match self.schema.type_of(&api_version, &kind) {
                    // Never the user's type, so that the data is always found.
                    _ if kind == SECRET => (&*BUILT_IN, ".core.v1.Secret"),
                    Some(name) => (&self.schema, name),
                    None => (&*BUILT_IN, BUILT_IN.type_of(&api_version, &kind).unwrap_or(OBJECT)),
                };
                object.extend(decode::message(schema, name, &fields, 0));
            }
            None => object.extend([("damaged".into(), self.mark(envelope.bytes(2)).into())]),
        }
        Some(object.into())
    }

    fn hide(&self, field: Option<&mut Value>) {
        match field {
            Some(Value::Mapping(map)) => {
                map.values_mut().for_each(|value| *value = self.hidden(&*value).into())
            }
            Some(value) => *value = self.hidden(&*value).into(),
            None => {}
        }
    }

    /// Returns the text that stands for a hidden value.
    pub(super) fn hidden(&self, value: impl Hash) -> String {
        format!("<hidden, {}>", self.mark(value))
    }

    /// Returns a mark that changes with a value, so that a diff shows the change.
    fn mark(&self, value: impl Hash) -> String {
        let mut hasher = DefaultHasher::new();
        (self.salt, value).hash(&mut hasher);
        format!("mark {:08x}", hasher.finish() >> 32)
    }
}

/// Returns true if JSON, YAML or CBOR has the kind Secret at any depth.
pub(super) fn names_secret(text: &str) -> bool {
    // The letters are CBOR's heads of a string of six bytes.
    let between = ['"', '\'', ':', ' ', 'F', 'f'];
    text.split("kind").skip(1).any(|rest| rest.trim_start_matches(between).starts_with(SECRET))
}
