//! `ashlar volume explain`: a volume's health, and what each of its operations waits for.

use metadata_raft::dashboard::explain::{Explanation, Wait};

use crate::commands::Context;
use crate::error::Result;
use crate::output;

/// Runs `volume explain`.
pub async fn run(volume: &str, context: &mut Context) -> Result<()> {
    let query = [("volume", volume)];
    let found = context.metadata.view::<Explanation>("explain", &query);
    let found = found.await?;
    let name = match found.kind.as_str() {
        "live" => found.name.clone(),
        kind => format!("{} ({kind})", found.name),
    };
    let mut fields = vec![
        ("Volume", name),
        ("ID", found.id.clone()),
        ("Health", found.health.clone()),
    ];
    if !found.health_reason.is_empty() {
        fields.push(("Cause", found.health_reason.clone()));
    }
    context.output.object(&found, &fields)?;
    if found.waits.is_empty() {
        context.output.text("")?;
        context.output.text("Nothing waits.")?;
    }
    for line in found.waits.iter().flat_map(lines) {
        context.output.text(&line)?;
    }
    Ok(())
}

fn lines(wait: &Wait) -> [String; 4] {
    let disk = (wait.disk.as_ref()).map_or_else(String::new, |disk| format!(" ({disk})"));
    let since = output::time(wait.since_unix_ms);
    [
        String::new(),
        format!("{}{disk}, since {since}", wait.operation),
        format!("  Waits for: {}", wait.waits_for),
        format!("  Way out:   {}", wait.way_out),
    ]
}
