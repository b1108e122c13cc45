//! The JSON behind a typed value.
//!
//! A type reads the fields that it knows from its document, and writes changes into the same
//! document. All other fields therefore return to the engine unchanged.

use serde_json::{Map, Value};

/// A JSON value of the Docker Engine. A path, such as `Spec/Name`, selects a nested field.
///
/// The engine omits empty fields, so a missing field reads as empty, zero or `false`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Document(pub Value);

impl Document {
    /// Parses a JSON object.
    pub(crate) fn parse(text: &str) -> Option<Self> {
        serde_json::from_str(text).ok().filter(Value::is_object).map(Self)
    }

    pub(crate) fn object() -> Self {
        Self(Value::Object(Map::new()))
    }

    fn at(&self, path: &str) -> &Value {
        path.split_terminator('/').fold(&self.0, |value, key| &value[key])
    }

    pub(crate) fn has(&self, path: &str) -> bool {
        !self.at(path).is_null()
    }

    pub(crate) fn part(&self, path: &str) -> Self {
        Self(self.at(path).clone())
    }

    pub(crate) fn text(&self, path: &str) -> String {
        self.at(path).as_str().unwrap_or_default().to_owned()
    }

    pub(crate) fn flag(&self, path: &str) -> bool {
        self.at(path).as_bool().unwrap_or_default()
    }

    pub(crate) fn number(&self, path: &str) -> u64 {
        self.at(path).as_u64().unwrap_or_default()
    }

    /// Reads a timestamp as seconds since 1970.
    pub(crate) fn time(&self, path: &str) -> i64 {
        self.text(path).parse().map(jiff::Timestamp::as_second).unwrap_or_default()
    }

    pub(crate) fn items(&self, path: &str) -> Vec<Self> {
        let items = self.at(path).as_array().map(Vec::as_slice).unwrap_or_default();
        items.iter().cloned().map(Self).collect()
    }

    /// Reads the text at `field` in each item of a list. An empty `field` selects the item itself.
    pub(crate) fn texts(&self, path: &str, field: &str) -> Vec<String> {
        self.items(path).iter().map(|item| item.text(field)).collect()
    }

    pub(crate) fn entries(&self, path: &str) -> Vec<(String, Self)> {
        let Some(object) = self.at(path).as_object() else { return Vec::new() };
        object.iter().map(|(key, value)| (key.clone(), Self(value.clone()))).collect()
    }

    /// Sets a field, and creates the objects on its path.
    pub(crate) fn set(&mut self, path: &str, new: Value) {
        let mut value = &mut self.0;
        for key in path.split_terminator('/') {
            if !value.is_object() {
                *value = Value::Null;
            }
            value = &mut value[key];
        }
        *value = new;
    }

    pub(crate) fn set_items(&mut self, path: &str, items: Vec<Self>) {
        self.set(path, Value::Array(items.into_iter().map(|item| item.0).collect()));
    }

    pub(crate) fn remove(&mut self, path: &str) {
        let (parent, key) = path.rsplit_once('/').unwrap_or(("", path));
        let mut keys = parent.split_terminator('/');
        let parent = keys.try_fold(&mut self.0, |value, key| value.get_mut(key));
        if let Some(object) = parent.and_then(Value::as_object_mut) {
            object.remove(key);
        }
    }
}
