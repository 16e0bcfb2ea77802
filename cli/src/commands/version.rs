//! `ashlar version`: the releases of the CLI and the cluster.

use ashlar_platform::feature_level;
use clap::Args;
use serde::Serialize;

use super::Context;
use crate::error::Result;
use crate::output::Output;

/// Arguments of `version`.
#[derive(Args, Debug)]
pub struct VersionArgs {
    /// Do not contact the cluster
    #[arg(long)]
    pub client: bool,
}

#[derive(Serialize)]
struct VersionView {
    client: &'static str,
    /// The release of the metadata member that responded.
    server: Option<String>,
    feature_level: Option<u32>,
}

/// Prints the CLI's release even if the cluster is unreachable, and then fails.
pub async fn run(context: Option<Result<Context>>, output: Output) -> Result<()> {
    let cluster = async {
        match context {
            Some(context) => context?.metadata.cluster().await.map(Some),
            None => Ok(None),
        }
    };
    let cluster = cluster.await;
    let known = cluster.as_ref().ok().and_then(Option::as_ref);
    let view = VersionView {
        client: feature_level::RELEASE,
        server: known.map(|cluster| cluster.release.clone()),
        feature_level: known.map(|cluster| cluster.feature_level),
    };
    let mut fields = vec![("Client", view.client.to_owned())];
    if let Some(cluster) = known {
        fields.push(("Server", cluster.release.clone()));
        fields.push(("Feature level", cluster.feature_level.to_string()));
    }
    output.object(&view, &fields)?;
    cluster.map(drop)
}
