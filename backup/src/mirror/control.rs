//! The worker's requests to its own metadata cluster.

use ashlar_proto::rpc::metadata as pb;
use ashlar_proto::rpc::metadata::advance_mirror_request::Step;

use crate::Cluster;
use crate::failure::{Failure, FailureKind as Kind, Result};

impl Cluster {
    /// The mirror of this name, or all mirrors if it is empty.
    ///
    /// # Errors
    /// If the named mirror does not exist, or the metadata cluster is unavailable.
    pub async fn mirrors(&self, name: &str) -> Result<Vec<pb::Mirror>> {
        let mut request = pb::ListMirrorsRequest {
            name: name.to_owned(),
            page_token: String::new(),
        };
        let mut mirrors = Vec::new();
        loop {
            let page = self.call("list the mirrors", request.clone(), async |mut c, q| {
                c.list_mirrors(q).await
            });
            let page = page.await?;
            mirrors.extend(page.mirrors);
            if page.next_page_token.is_empty() {
                return Ok(mirrors);
            }
            request.page_token = page.next_page_token;
        }
    }

    /// The mirror of this name.
    ///
    /// # Errors
    /// As [`Self::mirrors`].
    pub async fn mirror(&self, name: &str) -> Result<pb::Mirror> {
        let found = self
            .mirrors(name)
            .await?
            .into_iter()
            .find(|m| m.name == name);
        found.ok_or_else(|| Failure::new(Kind::NotFound, format!("mirror {name:?} does not exist")))
    }

    pub(super) async fn advance(
        &self,
        mirror: &pb::Mirror,
        operation: &str,
        step: Step,
    ) -> Result<pb::Mirror> {
        let request = pb::AdvanceMirrorRequest {
            mirror_id: mirror.mirror_id.clone(),
            step: Some(step),
        };
        self.call(operation, request, async |mut c, q| {
            c.advance_mirror(q).await
        })
        .await
    }

    pub(super) async fn id(&self) -> Result<Vec<u8>> {
        let request = pb::GetClusterRequest {};
        let cluster = self.call("identify the cluster", request, async |mut c, q| {
            c.get_cluster(q).await
        });
        Ok(cluster.await?.cluster_id)
    }
}
