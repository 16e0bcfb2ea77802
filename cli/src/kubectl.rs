//! Kubernetes object lists from `kubectl get`, in JSON or YAML. Reading them from a file means that
//! the CLI needs no Kubernetes credentials.

use std::collections::HashMap;
use std::path::Path;

use ashlar_platform::input::file;
use ashlar_proto::ids::VolumeId;
use serde_json::Value;

use crate::error::{CliError, Result};

/// Longest list that is read.
const LIST_BYTES_MAX: u64 = 512 << 20;

/// What `parse` finds in the list in a file, or - for standard input; `command` makes such a list.
pub fn read<T>(
    path: &str,
    command: &str,
    parse: impl FnOnce(&Value) -> std::result::Result<T, String>,
) -> Result<T> {
    let failed = |why: String| {
        CliError::usage(format!("cannot read the list {path}: {why}"))
            .hint(format!("generate it with `{command}`"))
    };
    let bytes = file::open_or_stdin(Path::new(path))
        .and_then(|list| file::read_limited(list, b"", LIST_BYTES_MAX))
        .map_err(|error| failed(error.to_string()))?;
    let list = decode(&file::to_utf8(&bytes)).map_err(failed)?;
    parse(&list).map_err(failed)
}

/// A list that lost items could get their volumes deleted as orphans. Truncated JSON is invalid.
/// Truncated YAML is not, but it lacks the list's `kind`, which kubectl writes after the items. A
/// stream of YAML documents has no such end marker, and is refused.
fn decode(text: &[u8]) -> std::result::Result<Value, String> {
    if text.trim_ascii_start().starts_with(b"{") {
        return serde_json::from_slice(text).map_err(|error| error.to_string());
    }
    let options = serde_saphyr::options! {
        with_snippet: false,
        strict_booleans: true,
        budget: serde_saphyr::budget! {
            max_events: text.len().max(1 << 20),
            max_nodes: text.len().max(1 << 20),
            max_total_scalar_bytes: LIST_BYTES_MAX as usize,
            max_documents: 1,
        },
    };
    serde_saphyr::from_slice_with_options(text, options)
        .map_err(|error| format!("it is neither JSON nor a single YAML document: {error}"))
}

/// The objects of a list, which must all be of a kind.
pub fn objects<'a>(list: &'a Value, kind: &str) -> std::result::Result<&'a [Value], String> {
    // The API gives long lists in parts.
    if list["metadata"]["continue"]
        .as_str()
        .is_some_and(|c| !c.is_empty())
    {
        return Err("it is only one page of a paginated list".to_owned());
    }
    let named = list["kind"].as_str().unwrap_or_default();
    let objects = match list["items"].as_array() {
        Some(items) if named == "List" || named.strip_suffix("List") == Some(kind) => {
            items.as_slice()
        }
        _ if named == kind => std::slice::from_ref(list),
        _ => return Err(format!("expected a list of {kind}s")),
    };
    let is_other = |object: &Value| object["kind"].as_str().is_some_and(|k| k != kind);
    match objects.iter().any(is_other) {
        true => Err(format!("it contains objects other than {kind}s")),
        false => Ok(objects),
    }
}

/// `NAMESPACE/NAME` of the claim that a volume was last bound to or provisioned for.
pub fn claim_of(volume_id: &[u8], labels: &HashMap<String, String>) -> Option<String> {
    let id = VolumeId::from_slice(volume_id).unwrap_or_default();
    ashlar_proto::unstable::claims::claim(id, |key| labels.get(key))
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    const ITEM: &str = "- kind: PersistentVolume\n  metadata:\n    name: \"no\"\n";

    fn count(text: &str) -> std::result::Result<usize, String> {
        Ok(objects(&decode(text.as_bytes())?, "PersistentVolume")?.len())
    }

    #[test]
    fn a_yaml_list_is_read_whole_or_not_at_all() {
        let list = |items| format!("apiVersion: v1\nitems:\n{}kind: List\n", ITEM.repeat(items));
        assert_eq!(count(&format!("---\n{}", list(2))), Ok(2));
        assert_eq!(count(&list(40_000)), Ok(40_000));
        let text = list(2);
        for end in 0..text.len() - 1 {
            count(&text[..end]).unwrap_err();
        }
        count("kind: PersistentVolume\n---\nkind: PersistentVolume\n").unwrap_err();
    }
}
