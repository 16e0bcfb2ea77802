//! Labels on command lines: lists to set (`team=a,env=prod`), changes, and selectors.
//!
//! Values may contain commas. A comma therefore separates items only if another item follows it,
//! and `\,` keeps such a comma in the value.

use std::collections::HashMap;

use crate::terminal::warn;

/// The labels of one argument.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Labels(Vec<(String, String)>);

impl Labels {
    /// Parses `NAME=VALUE[,NAME=VALUE...]`. Warns on standard error about selector operators,
    /// which have no meaning here.
    ///
    /// # Errors
    /// If the first item has no name or no `=`.
    pub fn parse(text: &str) -> Result<Self, String> {
        let items = split(text, starts_pair);
        let pairs: Vec<_> = items.iter().map(|i| pair(i)).collect::<Result<_, _>>()?;
        for (name, value) in &pairs {
            warn_of_spaces(name, value);
            if name.ends_with('!') || value.starts_with('=') {
                warn(&format!(
                    "`!=` and `==` are not operators here: the label {name:?} has the value {value:?}"
                ));
            }
        }
        Ok(Self(pairs))
    }

    /// Collects the labels of a repeated argument, in order.
    pub fn collect<C: FromIterator<(String, String)>>(arguments: &[Self]) -> C {
        arguments.iter().flat_map(|a| a.0.clone()).collect()
    }
}

/// The changes of one argument: labels to set, or to remove if they have no value.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Changes(Vec<(String, Option<String>)>);

impl Changes {
    /// Parses a comma-separated list of `NAME=VALUE` and `NAME-`.
    ///
    /// # Errors
    /// If an item is neither.
    pub fn parse(text: &str) -> Result<Self, String> {
        let starts_change =
            |part: &str| starts_pair(part) || part.strip_suffix('-').is_some_and(is_name);
        let change = |item: &String| match item.strip_suffix('-').filter(|n| !n.contains('=')) {
            Some("") => Err("the label name is empty".to_owned()),
            Some(name) => Ok((name.to_owned(), None)),
            None => pair(item).map(|(name, value)| {
                warn_of_spaces(&name, &value);
                (name, Some(value))
            }),
        };
        let items = split(text, starts_change);
        items.iter().map(change).collect::<Result<_, _>>().map(Self)
    }

    /// Returns the labels to set and the names to remove.
    pub fn collect(arguments: &[Self]) -> (HashMap<String, String>, Vec<String>) {
        let (mut set, mut remove) = (HashMap::new(), Vec::new());
        for (name, value) in arguments.iter().flat_map(|a| a.0.clone()) {
            match value {
                Some(value) => drop(set.insert(name, value)),
                None => remove.push(name),
            }
        }
        (set, remove)
    }
}

/// An equality-based label selector, as in `kubectl get -l`. All requirements must hold.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Selector(Vec<Requirement>);

#[derive(Clone, PartialEq, Eq, Debug)]
struct Requirement {
    name: String,
    /// `None` matches any value.
    value: Option<String>,
    negated: bool,
}

impl Selector {
    /// Parses a comma-separated list of `NAME=VALUE`, `NAME==VALUE`, `NAME!=VALUE`, `NAME` and
    /// `!NAME`. Every unescaped comma separates.
    ///
    /// # Errors
    /// If an item is none of these.
    pub fn parse(text: &str) -> Result<Self, String> {
        let requirement = |item: &String| {
            let (name, value, negated) = match item.split_once('=') {
                Some((name, value)) => match name.strip_suffix('!') {
                    Some(name) => (name, Some(value), true),
                    None => (name, Some(value.strip_prefix('=').unwrap_or(value)), false),
                },
                None => (item.trim_start_matches('!'), None, item.starts_with('!')),
            };
            if !is_name(name.trim()) {
                return Err(format!(
                    "expected NAME=VALUE, NAME!=VALUE, NAME or !NAME, got {item:?}"
                ));
            }
            Ok(Requirement {
                name: name.trim().to_owned(),
                value: value.map(|value| value.trim().to_owned()),
                negated,
            })
        };
        let items = split(text, |_| true);
        let requirements: Result<_, _> = items.iter().map(requirement).collect();
        requirements.map(Self)
    }

    /// Whether `labels` meets every requirement.
    pub fn matches(&self, labels: &HashMap<String, String>) -> bool {
        self.0.iter().all(|wanted| {
            let found = labels.get(&wanted.name);
            let is_equal = |found| wanted.value.as_ref().is_none_or(|value| value == found);
            found.is_some_and(is_equal) != wanted.negated
        })
    }
}

/// Parses one `NAME=VALUE`.
///
/// # Errors
/// If it has no name or no `=`.
pub fn pair(text: &str) -> Result<(String, String), String> {
    match text.split_once('=') {
        Some((name, value)) if !name.is_empty() => Ok((name.to_owned(), value.to_owned())),
        _ => Err(format!("expected NAME=VALUE, got {text:?}")),
    }
}

/// A selector ignores spaces around a name or a value, so it would never match such a label.
fn warn_of_spaces(name: &str, value: &str) {
    if has_stray_spaces(name, value) {
        warn(&format!(
            "the spaces are part of the label: its name is {name:?} and its value {value:?}; write \
             NAME=VALUE without them, or selectors will not find it"
        ));
    }
}

fn has_stray_spaces(name: &str, value: &str) -> bool {
    // The second pair of `a=1, b = 2` becomes a part of the first value.
    let hides_pair = |part: &str| {
        let name = part.split_once('=').map(|(name, _)| name.trim_start());
        name.is_some_and(|name| name != name.trim_end() && is_name(name.trim_end()))
    };
    name != name.trim() || value != value.trim() || value.split(',').skip(1).any(hides_pair)
}

fn is_name(text: &str) -> bool {
    let is_valid = |c: char| c.is_alphanumeric() || "-_./".contains(c);
    !text.is_empty() && text.chars().all(is_valid)
}

fn starts_pair(part: &str) -> bool {
    let name = part.split_once('=').map(|(name, _)| name);
    name.is_some_and(|name| is_name(name.trim_end_matches('!')))
}

/// Splits at each unescaped comma whose following text satisfies `starts_item`.
fn split(text: &str, starts_item: impl Fn(&str) -> bool) -> Vec<String> {
    let mut parts = text.split(',');
    let mut items = Vec::new();
    let mut item = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        if !starts_item(part.trim_start()) {
            item = format!("{item},{part}");
        } else if let Some(before) = item.strip_suffix('\\') {
            item = format!("{before},{part}");
        } else {
            items.push(std::mem::replace(&mut item, part.trim_start().to_owned()));
        }
    }
    items.push(item);
    items
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    #[test]
    fn spaces_that_would_hide_a_label_are_noticed() {
        for (name, value) in [("backup ", " yes"), ("backup", "yes "), ("a", "1, b = 2")] {
            assert!(has_stray_spaces(name, value), "{name}={value}");
        }
        assert!(!has_stray_spaces("note", "two words, x=1"));
    }

    fn labels(text: &str) -> Vec<String> {
        let pairs: Vec<_> = Labels::collect(&[Labels::parse(text).unwrap()]);
        pairs.iter().map(|(n, v)| format!("{n}:{v}")).collect()
    }

    #[test]
    fn a_comma_separates_labels_only_before_another_label() {
        assert_eq!(labels("team=a,env=prod"), ["team:a", "env:prod"]);
        assert_eq!(labels("team=a, x.io/env="), ["team:a", "x.io/env:"]);
        assert_eq!(labels("zones=a,b,env=x=y"), ["zones:a,b", "env:x=y"]);
        assert_eq!(labels(r"dn=cn=a\,ou=b"), ["dn:cn=a,ou=b"]);
        assert_eq!(labels(r"path=c:\,"), [r"path:c:\,"]);
        for invalid in ["", "team", "=a", "team,env=prod"] {
            assert!(Labels::parse(invalid).is_err(), "{invalid}");
        }
    }

    #[test]
    fn changes_set_and_remove() {
        let changes = ["media=nvme,tier-", "a-,b-", "rank=a-"].map(|c| Changes::parse(c).unwrap());
        let (set, remove) = Changes::collect(&changes);
        let expected = [("media", "nvme"), ("rank", "a-")].map(|(n, v)| (n.into(), v.into()));
        assert_eq!(set, expected.into());
        assert_eq!(remove, ["tier", "a", "b"]);
        assert!(Changes::parse("-").is_err() && Changes::parse("tier").is_err());
    }

    #[test]
    fn selectors_match_as_in_kubectl() {
        let labels = Labels::collect(&[Labels::parse("team=a,env=prod,zones=x,y").unwrap()]);
        for (selector, expected) in [
            ("team=a,env==prod", true),
            ("team = a, env", true),
            ("team=a,env=test", false),
            ("env!=test,tier!=gold,!tier", true),
            ("env!=prod", false),
            ("!env", false),
            (r"zones=x\,y", true),
        ] {
            let matches = Selector::parse(selector).unwrap().matches(&labels);
            assert_eq!(matches, expected, "{selector}");
        }
        for invalid in ["", "=a", "env in (a,b)", "a=b,"] {
            assert!(Selector::parse(invalid).is_err(), "{invalid}");
        }
    }
}
