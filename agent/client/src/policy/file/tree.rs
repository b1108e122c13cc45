//! Reads YAML, and so also JSON, into a tree that keeps line numbers and has bounded size.

use std::rc::Rc;

use saphyr_parser::{Event, Parser, ScalarStyle};
use weft_collections::SortedMap;

use super::FileError;

const DEPTH_MAX: usize = 8;
/// The maximum number of values after aliases are expanded. A text counts once per four bytes.
const VALUES_MAX: usize = 500_000;

#[derive(Debug, Clone)]
pub(super) struct Node {
    pub(super) line: usize,
    pub(super) value: Rc<Value>,
}

#[derive(Debug, Clone)]
pub(super) enum Value {
    Null,
    /// Any scalar. The schema decides what it means, so quoting never matters.
    Text(String),
    List(Vec<Node>),
    Map(Vec<(Node, Node)>),
}

/// A list or a mapping whose end has not been read yet.
struct Open {
    line: usize,
    anchor: usize,
    is_map: bool,
    items: Vec<Node>,
    values_before: usize,
}

impl Open {
    fn close(self) -> Node {
        let pairs = || self.items.as_chunks().0.iter().cloned().map(|[key, value]| (key, value));
        let value =
            if self.is_map { Value::Map(pairs().collect()) } else { Value::List(self.items) };
        Node { line: self.line, value: Rc::new(value) }
    }
}

/// Returns the file's only document.
pub(super) fn parse(text: &str) -> Result<Node, FileError> {
    let (mut open, mut root) = (Vec::<Open>::new(), None);
    let (mut anchors, mut values) = (SortedMap::<usize, (Node, usize)>::new(), 0);
    for event in Parser::new_from_str(text) {
        let (event, span) = event.map_err(|error| syntax(text, &error))?;
        let line = span.start.line();
        let (node, anchor, values_before) = match event {
            Event::SequenceStart(anchor, _) | Event::MappingStart(anchor, _) => {
                if open.len() == DEPTH_MAX {
                    return Err(FileError::at(
                        line,
                        format!("more than {DEPTH_MAX} levels of nesting"),
                    ));
                }
                let is_map = matches!(event, Event::MappingStart(..));
                open.push(Open { line, anchor, is_map, items: Vec::new(), values_before: values });
                continue;
            }
            Event::SequenceEnd | Event::MappingEnd => {
                let Some(closed) = open.pop() else { continue };
                let (anchor, values_before) = (closed.anchor, closed.values_before);
                (closed.close(), anchor, values_before)
            }
            Event::Scalar(_, _, _, Some(tag)) if !tag.is_yaml_core_schema() => {
                let error = FileError::at(line, "a value cannot start with `!`");
                return Err(error.with_hint("to exclude peers, use `except_from` or `except_to`"));
            }
            Event::Scalar(text, style, anchor, _) => {
                let is_null = style == ScalarStyle::Plain && ["", "~", "null"].contains(&&*text);
                let weight = text.len() / 4;
                let value = if is_null { Value::Null } else { Value::Text(text.into_owned()) };
                values += weight;
                (Node { line, value: Rc::new(value) }, anchor, values - weight)
            }
            Event::Alias(anchor) => {
                let recursive = || FileError::at(line, "an alias cannot be used inside its anchor");
                let (node, size) = anchors.get(&anchor).ok_or_else(recursive)?;
                values += size;
                (node.clone(), 0, values)
            }
            Event::Nothing
            | Event::StreamStart
            | Event::StreamEnd
            | Event::DocumentStart(_)
            | Event::DocumentEnd => continue,
        };
        values += 1;
        if values > VALUES_MAX {
            return Err(FileError::at(line, format!("the file has more than {VALUES_MAX} values")));
        }
        if anchor != 0 {
            anchors.insert(anchor, (node.clone(), values - values_before));
        }
        match open.last_mut() {
            Some(parent) => parent.items.push(node),
            None if matches!(*node.value, Value::Null) => {}
            None if root.is_none() => root = Some(node),
            None => {
                let error = FileError::at(node.line, "a second document starts here");
                return Err(error.with_hint("put each policy into its own file"));
            }
        }
    }
    root.ok_or_else(|| FileError::at(1, "the file is empty"))
}

fn syntax(text: &str, error: &saphyr_parser::ScanError) -> FileError {
    let line = error.marker().line();
    let source = text.lines().nth(line.saturating_sub(1)).unwrap_or_default();
    let found = FileError::at(line, format!("invalid YAML: {}", error.info()));
    let has_spaced_selector =
        ["name: ", "service: ", "label: "].iter().any(|it| source.contains(it));
    let is_invisible = |c: &char| (c.is_control() && *c != '\t') || *c == '\u{feff}';
    if source.starts_with('\t') || source.contains(" \t") {
        found.with_hint("indent with spaces, not tabs")
    } else if source.contains('\u{a0}') {
        found.with_hint("replace the no-break space (U+00A0) in this line with a space")
    } else if let Some(invisible) = source.chars().find(is_invisible) {
        let code = u32::from(invisible);
        found.with_hint(format!("remove the invisible character U+{code:04X} from this line"))
    } else if has_spaced_selector && source.matches(": ").count() > 1 {
        found.with_hint("write a selector without a space after the colon, such as `service:web`")
    } else {
        found
    }
}
