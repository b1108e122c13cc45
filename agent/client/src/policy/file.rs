//! Parses policy files. A mistake is never ignored, because it could leave a network open.

mod tree;

use std::rc::Rc;

use weft_collections::SortedMap;
use weft_policy::{
    Expected, Interfaces, Isolation, Mode, Policy, Ports, Rule, SameLabel, Selector, SelectorError,
    Test,
};

use self::tree::{Node, Value};
use crate::text::nearest;

const POLICY_KEYS: [&str; 8] =
    ["name", "network", "mode", "interfaces", "isolate", "allow", "deny", "tests"];
const ISOLATE_KEYS: [&str; 2] = ["ingress", "egress"];
const RULE_KEYS: [&str; 6] = ["from", "except_from", "to", "except_to", "ports", "same"];
const TEST_KEYS: [&str; 4] = ["from", "to", "port", "is"];
const LIST_HINT: &str = "put several values in brackets, as in `ports: [80, 443]` or `to: [A, B]`";
/// Keys of other products' policies, each with the key that has the same meaning here.
const FOREIGN_KEYS: [(&str, &str); 8] = [
    ("in", "ingress"),
    ("out", "egress"),
    ("source", "from"),
    ("src", "from"),
    ("destination", "to"),
    ("dst", "to"),
    ("rules", "allow"),
    ("expect", "is"),
];

/// A mistake in a policy file.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("line {line}: {cause}")]
pub struct FileError {
    /// The line number, starting at 1.
    pub line: usize,
    /// What is wrong.
    pub cause: String,
    /// How to correct it.
    pub hint: Option<String>,
}

impl FileError {
    fn at(line: usize, cause: impl ToString) -> Self {
        Self { line, cause: cause.to_string(), hint: None }
    }

    fn with_hint(self, hint: impl Into<String>) -> Self {
        Self { hint: Some(hint.into()), ..self }
    }

    /// Suggests the nearest of the `known` words, or else lists them.
    fn suggesting(self, word: &str, known: &[&str]) -> Self {
        let foreign =
            FOREIGN_KEYS.iter().find(|(other, own)| *other == word && known.contains(own));
        match foreign.map(|(_, own)| *own).or_else(|| nearest(word, known.iter().copied())) {
            Some(meant) => self.with_hint(format!("did you mean `{meant}`?")),
            None => self.with_hint(format!("use one of: {}", known.join(", "))),
        }
    }
}

type Parsed<T> = Result<T, FileError>;

/// The values of a mapping whose keys are all known and distinct.
struct Fields<'a> {
    line: usize,
    values: SortedMap<&'a str, &'a Node>,
}

impl<'a> Fields<'a> {
    fn of(node: &'a Node, known: &[&str]) -> Parsed<Self> {
        let Value::Map(pairs) = &*node.value else {
            return Err(FileError::at(
                node.line,
                format!("expected the keys {}", known.join(", ")),
            ));
        };
        let mut values = SortedMap::new();
        for (key, value) in pairs {
            let name = text(key)?;
            if !known.contains(&name) {
                let error = FileError::at(key.line, format!("unknown key `{name}`"));
                return Err(match name {
                    "apiVersion" | "kind" => {
                        error.with_hint("Kubernetes objects are not supported")
                    }
                    "protocol" => error.with_hint("add the protocol to the port, as in `53/udp`"),
                    // In `{to: A, B}`, YAML reads `B` as a key without a value.
                    _ if matches!(*value.value, Value::Null)
                        && (name.parse::<Ports>().is_ok() || name.parse::<Selector>().is_ok()) =>
                    {
                        error.with_hint(LIST_HINT)
                    }
                    _ => error.suggesting(name, known),
                });
            }
            if values.insert(name, value).is_some() {
                return Err(FileError::at(key.line, format!("the key `{name}` appears twice")));
            }
        }
        Ok(Self { line: node.line, values })
    }

    fn required(&self, key: &str) -> Parsed<&'a Node> {
        let missing = || FileError::at(self.line, format!("the key `{key}` is missing"));
        self.values.get(key).copied().ok_or_else(missing)
    }

    /// Reads a list, in which a single item needs no brackets. A missing key gives an empty list.
    fn list<T>(&self, key: &str, read: impl Fn(&Node) -> Parsed<T>) -> Parsed<Vec<T>> {
        let Some(node) = self.values.get(key) else { return Ok(Vec::new()) };
        match &*node.value {
            Value::Null => Ok(Vec::new()),
            Value::List(items) => items.iter().map(read).collect(),
            Value::Text(_) | Value::Map(_) => Ok(vec![read(node)?]),
        }
    }

    /// Like [`Self::list`], but refuses a key without items. It could mean everything or nothing.
    fn filled<T>(&self, key: &str, read: impl Fn(&Node) -> Parsed<T>) -> Parsed<Vec<T>> {
        let items = self.list(key, read)?;
        match self.values.get(key).filter(|_| items.is_empty()) {
            Some(node) => Err(FileError::at(node.line, format!("`{key}` is empty"))),
            None => Ok(items),
        }
    }
}

fn text(node: &Node) -> Parsed<&str> {
    match &*node.value {
        Value::Text(text) => Ok(text),
        Value::Null => Err(FileError::at(node.line, "a value is missing")),
        Value::List(_) | Value::Map(_) => Err(FileError::at(node.line, "expected a single value")),
    }
}

fn parsed<T: std::str::FromStr<Err: ToString>>(node: &Node) -> Parsed<T> {
    text(node)?.parse().map_err(|error| FileError::at(node.line, error))
}

fn choice<T: Copy>(node: &Node, choices: [(&str, T); 2]) -> Parsed<T> {
    let word = text(node)?.to_ascii_lowercase();
    let found = choices.iter().find(|(name, _)| *name == word).map(|(_, value)| *value);
    let unknown = || FileError::at(node.line, format!("unknown value `{word}`"));
    found.ok_or_else(|| unknown().suggesting(&word, &choices.map(|(name, _)| name)))
}

/// Reads a selector. YAML reads `service: web` as a mapping, so that form is accepted too.
fn selector(node: &Node) -> Parsed<Selector> {
    let written = match &*node.value {
        Value::Map(pairs) if pairs.len() == 1 => {
            format!("{}:{}", text(&pairs[0].0)?, text(&pairs[0].1)?)
        }
        Value::Null | Value::Text(_) | Value::List(_) | Value::Map(_) => text(node)?.to_owned(),
    };
    written.parse().map_err(|error| {
        let found = FileError::at(node.line, &error);
        match error {
            SelectorError::Keyword(_) | SelectorError::Name(_) | SelectorError::Address(_)
                if written.contains(',') =>
            {
                found.with_hint(LIST_HINT)
            }
            SelectorError::Keyword(word) if word == "*" || word == "any" => {
                found.with_hint("did you mean `all`?")
            }
            SelectorError::Keyword(word)
                if !written.contains(':') && nearest(&word, Selector::KEYWORDS).is_none() =>
            {
                found.with_hint(format!("write `service:{word}` or `name:{word}`, or a CIDR"))
            }
            SelectorError::Keyword(word) => found.suggesting(&word, &Selector::KEYWORDS),
            SelectorError::Label(_) if written.contains('(') && !written.contains(')') => {
                found.with_hint("put a selector that contains a comma in quotes")
            }
            SelectorError::TooLong
            | SelectorError::Name(_)
            | SelectorError::Label(_)
            | SelectorError::Address(_)
            | SelectorError::HostBits(..) => found,
        }
    })
}

/// Reads a port or a range, or several with commas between them.
fn ports(node: &Node) -> Parsed<Vec<Ports>> {
    let written = text(node)?;
    let items: Vec<&str> = written.split(',').collect();
    let read = |item: &&str| item.parse::<Ports>().map_err(|error| FileError::at(node.line, error));
    let all = items.iter().map(read).collect::<Parsed<Vec<Ports>>>()?;
    // `53,123/udp` is two UDP ports in ufw's syntax, and `53, udp` may be meant as one.
    let is_tcp = |item: &&str| !item.trim().trim_end_matches("/tcp").contains(char::is_alphabetic);
    if items.len() == 1 || items.iter().all(is_tcp) || items.iter().all(|item| item.contains('/')) {
        return Ok(all);
    }
    Err(FileError::at(node.line, format!("the protocol of a port in `{written}` is unclear"))
        .with_hint("write a list with each port's protocol, as in `[80/tcp, 53/udp, icmp]`"))
}

fn isolated(node: &Node) -> Parsed<Selector> {
    let found = selector(node)?;
    if matches!(found, Selector::Host | Selector::Outside) {
        let error =
            FileError::at(node.line, format!("only containers can be isolated, not `{found}`"));
        return Err(error.with_hint(format!("to block `{found}`, use a deny rule")));
    }
    Ok(found)
}

fn isolation(node: &Node) -> Parsed<Isolation> {
    if matches!(&*node.value, Value::Text(text) if text == "none") {
        return Ok(Isolation::default());
    }
    let fields = Fields::of(node, &ISOLATE_KEYS)?;
    if let Some((key, blank)) =
        fields.values.iter().find(|(_, it)| matches!(*it.value, Value::Null))
    {
        let hint = format!("write `{key}: all` to isolate all containers, or `{key}: []` for none");
        return Err(FileError::at(blank.line, format!("`{key}` has no value")).with_hint(hint));
    }
    Ok(Isolation {
        ingress: fields.list("ingress", isolated)?,
        egress: fields.list("egress", isolated)?,
    })
}

/// Rejoins the ports in `{ports: 80, 443}`, where YAML reads `443` as a key without a value.
fn with_joined_ports(mut rule: Node) -> Node {
    let Value::Map(pairs) = Rc::make_mut(&mut rule.value) else { return rule };
    pairs.dedup_by(|(key, value), (previous_key, previous)| {
        if let (Ok("ports"), Ok(port), Value::Null) = (text(previous_key), text(key), &*value.value)
            && port.parse::<Ports>().is_ok()
            && let Value::Text(ports) = Rc::make_mut(&mut previous.value)
        {
            ports.extend([",", port]);
            return true;
        }
        false
    });
    rule
}

fn rule(node: &Node) -> Parsed<Rule> {
    let node = with_joined_ports(node.clone());
    let fields = Fields::of(&node, &RULE_KEYS)?;
    for key in ["from", "to"] {
        fields
            .required(key)
            .map_err(|e| e.with_hint(format!("`{key}: all` matches everything")))?;
    }
    Ok(Rule {
        from: fields.filled("from", selector)?,
        except_from: fields.list("except_from", selector)?,
        to: fields.filled("to", selector)?,
        except_to: fields.list("except_to", selector)?,
        ports: fields.filled("ports", ports)?.concat(),
        same: fields.values.get("same").copied().map(same_label).transpose()?,
    })
}

fn same_label(node: &Node) -> Parsed<SameLabel> {
    let hint = "write one label without a value, as in `same: label:com.docker.stack.namespace`";
    let label = selector(node).map_err(|error| error.with_hint(hint))?;
    SameLabel::try_from(label).map_err(|cause| FileError::at(node.line, cause).with_hint(hint))
}

fn deny_rule(node: &Node) -> Parsed<Rule> {
    Some(rule(node)?).filter(|rule| rule.same.is_none()).ok_or_else(|| {
        FileError::at(node.line, "only allow rules can have `same`")
            .with_hint("to keep projects apart, isolate all containers and use an allow rule")
    })
}

fn test(node: &Node) -> Parsed<Test> {
    let fields = Fields::of(node, &TEST_KEYS)?;
    let verdicts = [("allowed", Expected::Allowed), ("denied", Expected::Denied)];
    Ok(Test {
        from: selector(fields.required("from")?)?,
        to: selector(fields.required("to")?)?,
        port: parsed(fields.required("port")?)?,
        is: choice(fields.required("is")?, verdicts)?,
    })
}

/// Parses the text of a policy file. `default_name` is used if the file has no `name`.
///
/// # Errors
/// The first mistake in the file, or a limit that the policy exceeds.
pub fn parse(source: &str, default_name: Option<&str>) -> Result<Policy, FileError> {
    let root = tree::parse(source)?;
    let fields = Fields::of(&root, &POLICY_KEYS)?;
    let optional = |key| fields.values.get(key).copied();
    let modes = [("enforce", Mode::Enforce), ("audit", Mode::Audit)];
    let scopes = [("all", Interfaces::All), ("network", Interfaces::Network)];
    let name = match default_name.filter(|_| optional("name").is_none()) {
        Some(name) => name,
        None => text(fields.required("name")?)?,
    };
    let policy = Policy {
        name: name.to_owned(),
        network: text(fields.required("network")?)?.to_owned(),
        mode: optional("mode").map_or(Ok(Mode::Enforce), |node| choice(node, modes))?,
        isolate: optional("isolate").map(isolation).transpose()?.unwrap_or_default(),
        allow: fields.list("allow", rule)?,
        deny: fields.list("deny", deny_rule)?,
        tests: fields.list("tests", test)?,
        interfaces: optional("interfaces")
            .map_or(Ok(Interfaces::Network), |node| choice(node, scopes))?,
    };
    if let Some(allow) = optional("allow").filter(|_| !policy.allow.is_empty())
        && optional("isolate").is_none()
    {
        let error = FileError::at(allow.line, "allow rules have no effect without `isolate`");
        return Err(error.with_hint(
            "add `isolate: {ingress: all}`, or `isolate: none` if another policy isolates",
        ));
    }
    policy.check().map_err(|error| FileError::at(optional("name").unwrap_or(&root).line, error))?;
    Ok(policy)
}

#[cfg(test)]
mod tests;
