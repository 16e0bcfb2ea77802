//! Examples from the manual, so that scenarios run what users copy.

use crate::cluster::SOURCE;

/// The code blocks of one language in a page of `docs/volumes`.
pub fn examples(page: &str, language: &str) -> Vec<String> {
    let text = std::fs::read_to_string(format!("{SOURCE}/../../docs/volumes/{page}")).unwrap();
    let blocks = text.split("```").skip(1).step_by(2);
    let wanted = blocks.filter_map(|block| block.strip_prefix(language)?.strip_prefix('\n'));
    wanted.map(str::to_owned).collect()
}

/// The first YAML example of a kind, in the namespace of the workloads.
pub fn object(page: &str, kind: &str) -> String {
    let all = examples(page, "yaml").join("---\n");
    let found = all
        .split("---\n")
        .find(|object| object.contains(&format!("\nkind: {kind}\n")));
    found
        .unwrap_or_else(|| panic!("{page} has no {kind}"))
        .to_owned()
}
