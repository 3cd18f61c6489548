//! Refuses YAML that would take too much time or memory to load.
//!
//! The library limits the nesting only after it has scanned the whole text, in a time that grows with the
//! square of the depth. It limits the number of aliases, but not the size of what they repeat.

use std::fmt::{self, Formatter};

use serde::Deserialize as _;
use serde::de::{
    self, DeserializeSeed, EnumAccess, Error as _, IgnoredAny, MapAccess, SeqAccess,
    VariantAccess as _, Visitor,
};
use serde_yaml_ng::{Deserializer, Error};

/// The number of values that aliases may add to those that the text could contain without them.
const REPEATED_VALUES_MAX: usize = 500_000;
/// A long scalar counts as another value for each such number of bytes.
const BYTES_PER_VALUE: usize = 64;
/// A text with more opening brackets than this is scanned in up to [`STEPS_MAX`] growing parts.
const HARMLESS_BRACKETS_MAX: usize = 1_000;
const STEPS_MAX: usize = 32;
const STEP_BYTES_MIN: usize = 8 << 10;

/// Checks the syntax, the nesting and the aliases of `text`, and returns its documents.
pub fn documents(text: &str) -> Result<Deserializer<'_>, Error> {
    kvd_base::text_file::check_depth(text).map_err(Error::custom)?;
    // Only the library can tell brackets from quoted text, so let it find deep nesting in a part of the text.
    if text.matches(['[', '{']).count() > HARMLESS_BRACKETS_MAX {
        let step = (text.len() / STEPS_MAX).max(STEP_BYTES_MIN);
        for end in (step..text.len()).step_by(step) {
            let end = (0..=end).rfind(|end| text.is_char_boundary(*end)).unwrap_or_default();
            // Any other error may come from the cut.
            if let Err(error) = count_values(&text[..end])
                && error.to_string().starts_with("recursion limit exceeded")
            {
                return Err(Error::custom(format!("brackets are nested too deeply: {error}")));
            }
        }
    }
    count_values(text)?;
    Ok(Deserializer::from_str(text))
}

/// Returns the first of the [`documents`]. Fails unless all others are empty, as after a final `---`.
pub fn only_document(text: &str) -> Result<Deserializer<'_>, Error> {
    let mut documents = documents(text)?;
    let first = documents.next().ok_or_else(|| Error::custom("the file contains no document"))?;
    for document in documents {
        if Option::<IgnoredAny>::deserialize(document)?.is_some() {
            return Err(Error::custom(
                "the file contains more than one document: remove the `---` between them",
            ));
        }
    }
    Ok(first)
}

fn count_values(text: &str) -> Result<(), Error> {
    let digit_runs = text.split(|character: char| !character.is_ascii_digit());
    let mut budget = ValueBudget {
        values_left: text.len() + REPEATED_VALUES_MAX,
        number_bytes: digit_runs.map(str::len).max().unwrap_or_default(),
    };
    Deserializer::from_str(text).try_for_each(|document| (&mut budget).deserialize(document))
}

/// Visits every value, following aliases, and stores none.
struct ValueBudget {
    values_left: usize,
    /// The length of the longest number, because a visitor does not see how a number is spelled.
    number_bytes: usize,
}

impl ValueBudget {
    fn spend<E: de::Error>(&mut self, bytes: usize) -> Result<(), E> {
        self.values_left =
            (self.values_left.checked_sub(1 + bytes / BYTES_PER_VALUE)).ok_or_else(|| {
                E::custom("aliases repeat too much data: use fewer aliases of the value")
            })?;
        Ok(())
    }
}

impl<'de> DeserializeSeed<'de> for &mut ValueBudget {
    type Value = ();

    fn deserialize<D: de::Deserializer<'de>>(self, source: D) -> Result<(), D::Error> {
        source.deserialize_any(self)
    }
}

macro_rules! visit_scalars {
    ($($method:ident($($scalar:ty)?)),*) => {$(
        fn $method<E: de::Error>(self $(, _: $scalar)?) -> Result<(), E> {
            self.spend(self.number_bytes)
        }
    )*};
}

impl<'de> Visitor<'de> for &mut ValueBudget {
    type Value = ();

    fn expecting(&self, f: &mut Formatter<'_>) -> fmt::Result {
        f.write_str("any value")
    }

    visit_scalars!(visit_none(), visit_unit(), visit_bool(bool), visit_f64(f64));
    visit_scalars!(visit_i64(i64), visit_u64(u64), visit_i128(i128), visit_u128(u128));

    fn visit_str<E: de::Error>(self, text: &str) -> Result<(), E> {
        self.spend(text.len())
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<(), A::Error> {
        while items.next_element_seed(&mut *self)?.is_some() {}
        self.spend(0)
    }

    fn visit_map<A: MapAccess<'de>>(self, mut pairs: A) -> Result<(), A::Error> {
        while pairs.next_key_seed(&mut *self)?.is_some() {
            pairs.next_value_seed(&mut *self)?;
        }
        self.spend(0)
    }

    fn visit_enum<A: EnumAccess<'de>>(self, tagged: A) -> Result<(), A::Error> {
        tagged.variant_seed(&mut *self)?.1.newtype_variant_seed(self)
    }
}
