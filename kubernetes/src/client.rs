//! Kubernetes API client: `kube` with a time limit on each request and errors that callers match on.
//!
//! Invariants:
//! - Rotated credentials need no restart. The token is read for each request, and `kube` reloads
//!   the CA bundle once a minute.
//! - Gets and lists are consistent reads, never served from a stale cache.
//! - Objects are patched, never written back whole: fields unknown to this build would be lost.

use std::fmt::Debug;
use std::path::{Path, PathBuf};
use std::time::Duration;

use k8s_openapi::NamespaceResourceScope;
use kube::api::{DeleteParams, ListParams, Patch, PatchParams, PostParams, Preconditions};
use kube::client::{Body, ClientBuilder};
use kube::runtime::events::{Recorder, Reporter};
use kube::{Api, Config, Resource, ResourceExt as _};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tonic::codegen::http::header::AUTHORIZATION;
use tonic::codegen::http::{HeaderValue, Request};
use tower::util::MapRequestLayer;

/// Time limit of a request.
const TIMEOUT: Duration = Duration::from_secs(5);
/// A connection that delivers nothing for this long is closed. Longer than a watch lasts.
const READ_TIMEOUT: Duration = Duration::from_secs(20);
/// Objects per request of a list without a selector.
const PAGE_OBJECTS: u32 = 500;
/// The CA bundle in a service account's directory.
const CA_FILE: &str = "ca.crt";

/// The API server's address and the service account to use.
#[derive(Clone, Debug)]
pub struct Account {
    /// As `https://kubernetes.default.svc`.
    pub url: String,
    /// Directory with `token`, `namespace` and, for https, `ca.crt`, as mounted into a pod.
    pub directory: PathBuf,
}

/// Why a client cannot be created.
#[derive(Debug, thiserror::Error)]
pub enum AccountError {
    /// The pod has no service account, or the path is wrong.
    #[error(
        "--kubernetes-account: read {path}: {source}; the pod needs automountServiceAccountToken"
    )]
    File {
        /// The file.
        path: PathBuf,
        /// The cause.
        #[source]
        source: std::io::Error,
    },
    /// The URL or the CA bundle is invalid.
    #[error("--kubernetes {0}: {1}")]
    Client(String, #[source] tower::BoxError),
}

/// Why a request failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ApiError {
    /// The object changed after the caller read it.
    #[error("the object was modified concurrently")]
    Conflict,
    /// An object of this name exists.
    #[error("the object already exists")]
    Exists,
    /// No object of this name exists.
    #[error("the object does not exist")]
    Missing,
    /// A retry will not help.
    #[error("Kubernetes rejected the request ({code}): {message}")]
    Refused {
        /// The HTTP status.
        code: u16,
        /// The API server's explanation.
        message: String,
    },
    /// The request may or may not have had an effect.
    #[error("the Kubernetes API is unavailable: {0}")]
    Unavailable(String),
}

impl ApiError {
    fn from_status(code: u16, reason: &str, message: &str) -> Self {
        match code {
            404 => Self::Missing,
            409 if reason == "AlreadyExists" => Self::Exists,
            409 => Self::Conflict,
            429 | 500.. => Self::Unavailable(format!("{code}: {message}")),
            _ => Self::Refused {
                code,
                message: message.to_owned(),
            },
        }
    }
}

impl From<kube::Error> for ApiError {
    fn from(error: kube::Error) -> Self {
        if let kube::Error::Api(status) = &error {
            return Self::from_status(status.code, &status.reason, &status.message);
        }
        // The outer errors only name the layers of the HTTP stack.
        let mut cause: &dyn std::error::Error = &error;
        while let Some(source) = cause.source() {
            cause = source;
        }
        Self::Unavailable(cause.to_string())
    }
}

type Result<T> = std::result::Result<T, ApiError>;

/// A kind of Kubernetes object.
pub trait Object:
    Resource<DynamicType = ()> + Clone + Debug + DeserializeOwned + Send + Sync + 'static
{
}

impl<K> Object for K where
    K: Resource<DynamicType = ()> + Clone + Debug + DeserializeOwned + Send + Sync + 'static
{
}

/// A client of the API server.
#[derive(Clone)]
pub struct Client(kube::Client);

impl Client {
    /// Reads the service account. Connects on first use.
    pub async fn open(account: &Account) -> std::result::Result<Self, AccountError> {
        let read = async |name: &str| {
            let path = account.directory.join(name);
            let read = tokio::fs::read_to_string(&path).await;
            read.map_err(|source| AccountError::File { path, source })
        };
        let invalid = |error: tower::BoxError| AccountError::Client(account.url.clone(), error);
        // An error means that a provider is installed already.
        #[expect(deprecated, reason = "all TLS uses ring (deny.toml)")]
        let _ = rustls::crypto::ring::default_provider().install_default();
        let url = account.url.parse();
        let mut config = Config::new(url.map_err(|e| invalid(Box::new(e)))?);
        match config.cluster_url.scheme_str() {
            Some("https") => {
                read(CA_FILE).await?;
                config.root_cert_file = Some(account.directory.join(CA_FILE));
            }
            Some("http") => {}
            _ => {
                return Err(invalid(
                    "the URL must begin with https:// or http://".into(),
                ));
            }
        }
        // Never the system's trust store.
        config.root_cert = Some(Vec::new());
        config.default_namespace = read("namespace").await?.trim().to_owned();
        config.connect_timeout = Some(TIMEOUT);
        config.read_timeout = Some(READ_TIMEOUT);
        config.reset_reader_on_write = true;
        // Controllers retry from a fresh read, and only while they lead.
        config.default_retry = false;
        read("token").await?;
        let token = account.directory.join("token");
        let authorize = MapRequestLayer::new(move |request| authorize(request, &token));
        let builder = ClientBuilder::try_from(config).map_err(|e| invalid(e.into()))?;
        Ok(Self(builder.with_layer(&authorize).build()))
    }

    /// The service account's namespace.
    pub fn namespace(&self) -> &str {
        self.0.default_namespace()
    }

    /// The objects of a kind in the service account's namespace.
    pub fn own<K: Object + Resource<Scope = NamespaceResourceScope>>(&self) -> Objects<K> {
        self.within(self.namespace())
    }

    /// The objects of a kind in a namespace.
    pub fn within<K>(&self, namespace: &str) -> Objects<K>
    where
        K: Object + Resource<Scope = NamespaceResourceScope>,
    {
        Objects(Api::namespaced(self.0.clone(), namespace))
    }

    /// The objects of a kind in the whole cluster.
    pub fn all<K: Object>(&self) -> Objects<K> {
        Objects(Api::all(self.0.clone()))
    }

    /// A writer of Events in the name of `controller`.
    pub fn recorder(&self, controller: &str) -> Recorder {
        Recorder::new(self.0.clone(), Reporter::from(controller))
    }
}

/// Adds the bearer token. `kube`'s own token file support rejects a file that ends in a newline.
fn authorize(mut request: Request<Body>, token: &Path) -> Request<Body> {
    // The file is small and on a tmpfs. Without it the API server responds 401, which is reported.
    if let Ok(token) = std::fs::read_to_string(token)
        && let Ok(mut header) = HeaderValue::try_from(format!("Bearer {}", token.trim()))
    {
        header.set_sensitive(true);
        request.headers_mut().insert(AUTHORIZATION, header);
    }
    request
}

/// The objects of one kind, in one namespace or in the cluster.
pub struct Objects<K>(pub(super) Api<K>);

impl<K: Object> Objects<K> {
    /// The object of this name, if it exists.
    pub async fn get(&self, name: &str) -> Result<Option<K>> {
        match limited(self.0.get(name)).await {
            Err(ApiError::Missing) => Ok(None),
            found => found.map(Some),
        }
    }

    /// The objects that match a label selector such as `a=b,c=d`.
    pub async fn with_labels(&self, selector: &str) -> Result<Vec<K>> {
        let mut params = ListParams::default().labels(selector);
        // All objects of a kind may be too many for one time limit. The pages show one moment.
        params.limit = selector.is_empty().then_some(PAGE_OBJECTS);
        let mut all = Vec::new();
        loop {
            let page = limited(self.0.list(&params)).await?;
            all.extend(page.items);
            params.continue_token = page.metadata.continue_.filter(|token| !token.is_empty());
            if params.continue_token.is_none() {
                return Ok(all);
            }
        }
    }

    /// The objects that match a field selector such as `spec.nodeName=a`.
    pub async fn with_fields(&self, selector: &str) -> Result<Vec<K>> {
        let params = ListParams::default().fields(selector);
        Ok(limited(self.0.list(&params)).await?.items)
    }

    /// Creates an object. It is JSON so that a template keeps fields unknown to this build.
    pub async fn create(&self, object: &Value) -> Result<K> {
        let request = kube::core::Request::new(self.0.resource_url())
            .create(&PostParams::default(), object.to_string().into_bytes())
            .map_err(kube::Error::BuildRequest)?;
        limited(self.0.clone().into_client().request(request)).await
    }

    /// Applies a merge patch, unless the object has changed since `read`.
    pub async fn patch(&self, read: &K, mut change: Value) -> Result<K> {
        change["metadata"]["resourceVersion"] = json!(read.resource_version());
        let (name, params) = (read.name_any(), PatchParams::default());
        limited(self.0.patch(&name, &params, &Patch::Merge(change))).await
    }

    /// Applies a strategic merge patch to the status, unless the object has changed since `read`.
    pub async fn patch_status(&self, read: &K, status: Value) -> Result<K> {
        let metadata = json!({ "resourceVersion": read.resource_version() });
        let change = Patch::Strategic(json!({ "metadata": metadata, "status": status }));
        let (name, params) = (read.name_any(), PatchParams::default());
        limited(self.0.patch_status(&name, &params, &change)).await
    }

    /// Applies a merge patch to a subresource, unless the object has changed since `read`.
    pub async fn patch_subresource(&self, name: &str, read: &K, mut change: Value) -> Result<K> {
        change["metadata"]["resourceVersion"] = json!(read.resource_version());
        let (object, params) = (read.name_any(), PatchParams::default());
        let change = Patch::Merge(change);
        limited(self.0.patch_subresource(name, &object, &params, &change)).await
    }

    /// Replaces the `approval` or another subresource. `object` is JSON, and names its version.
    pub async fn replace_subresource(&self, name: &str, read: &K, object: &Value) -> Result<K> {
        let body = object.to_string().into_bytes();
        let request = kube::core::Request::new(self.0.resource_url())
            .replace_subresource(name, &read.name_any(), &PostParams::default(), body)
            .map_err(kube::Error::BuildRequest)?;
        limited(self.0.clone().into_client().request(request)).await
    }

    /// Creates or updates an object by server-side apply, and takes over its fields.
    pub async fn apply(&self, name: &str, manager: &str, object: &Value) -> Result<K> {
        let params = PatchParams::apply(manager).force();
        limited(self.0.patch(name, &params, &Patch::Apply(object))).await
    }

    /// Evicts a pod. A disruption budget that forbids it now gives [`ApiError::Unavailable`].
    pub async fn evict(&self, pod: &K) -> Result<()> {
        let name = pod.name_any();
        let eviction = json!({
            "apiVersion": "policy/v1",
            "kind": "Eviction",
            "metadata": { "name": name },
            "deleteOptions": { "preconditions": { "uid": pod.uid() } },
        });
        let body = eviction.to_string().into_bytes();
        let request = kube::core::Request::new(self.0.resource_url())
            .create_subresource("eviction", &name, &PostParams::default(), body)
            .map_err(kube::Error::BuildRequest)?;
        let client = self.0.clone().into_client();
        limited(client.request_text(request)).await.map(drop)
    }

    /// Deletes an object. It is no error if the object does not exist.
    pub async fn delete(&self, name: &str, params: &DeleteParams) -> Result<()> {
        match limited(self.0.delete(name, params)).await {
            Ok(_) | Err(ApiError::Missing) => Ok(()),
            Err(error) => Err(error),
        }
    }
}

/// Options that delete this object only. A successor of the same name gives a conflict.
pub fn delete_uid(object: &impl Object) -> DeleteParams {
    DeleteParams::default().preconditions(Preconditions {
        uid: object.uid(),
        resource_version: None,
    })
}

/// Runs a request under the time limit. Boxed, as `kube`'s futures are large.
pub(crate) fn limited<T>(
    request: impl Future<Output = kube::Result<T>>,
) -> impl Future<Output = Result<T>> {
    let request = Box::pin(request);
    async {
        match tokio::time::timeout(TIMEOUT, request).await {
            Ok(response) => Ok(response?),
            Err(_) => Err(ApiError::Unavailable(format!(
                "timed out after {TIMEOUT:?}"
            ))),
        }
    }
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use std::io::{Read as _, Write as _};
    use std::net::{SocketAddr, TcpListener};
    use std::sync::Arc;

    use k8s_openapi::api::core::v1::Node;
    use rcgen::{CertifiedKey, KeyPair, generate_simple_self_signed};
    use rustls::pki_types::PrivateKeyDer;
    use rustls::{ServerConfig, ServerConnection, Stream};

    use super::*;

    /// Serves an empty object over TLS until the process exits.
    fn serve(own: &CertifiedKey<KeyPair>) -> SocketAddr {
        #[expect(deprecated, reason = "all TLS uses ring (deny.toml)")]
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let key = PrivateKeyDer::try_from(own.signing_key.serialize_der()).unwrap();
        let config = ServerConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_no_client_auth()
            .with_single_cert(vec![own.cert.der().clone()], key);
        let config = Arc::new(config.unwrap());
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        std::thread::spawn(move || {
            for mut socket in listener.incoming().map_while(std::io::Result::ok) {
                let mut connection = ServerConnection::new(config.clone()).unwrap();
                let mut stream = Stream::new(&mut connection, &mut socket);
                if stream.read_exact(&mut [0; 4]).is_ok() {
                    let answer =
                        b"HTTP/1.1 200 OK\r\nconnection: close\r\ncontent-length: 2\r\n\r\n{}";
                    stream.write_all(answer).unwrap();
                }
            }
        });
        address
    }

    fn account(directory: &Path, url: String) -> Account {
        for file in ["token", "namespace"] {
            std::fs::write(directory.join(file), "x\n").unwrap();
        }
        let directory = directory.to_owned();
        Account { url, directory }
    }

    #[tokio::test]
    async fn only_the_current_ca_bundle_is_trusted() {
        let directory = tempfile::tempdir().unwrap();
        let [before, now] =
            [(); 2].map(|()| generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap());
        let account = account(directory.path(), format!("https://{}", serve(&now)));
        let bundle = directory.path().join(CA_FILE);
        std::fs::write(&bundle, before.cert.pem()).unwrap();
        let nodes = Client::open(&account).await.unwrap().all::<Node>();
        nodes.get("a").await.unwrap_err();
        std::fs::write(&bundle, now.cert.pem()).unwrap();
        let fresh = Client::open(&account).await.unwrap().all::<Node>();
        assert!(fresh.get("a").await.unwrap().is_some());
        // The first client follows after a minute, for which only a long run waits.
        if std::env::var("ASHLAR_LONG").as_deref() != Ok("true") {
            return;
        }
        let trusted = async {
            while nodes.get("a").await.is_err() {
                tokio::time::sleep(Duration::from_secs(1)).await;
            }
        };
        let limit = Duration::from_secs(120);
        tokio::time::timeout(limit, trusted).await.unwrap();
    }

    #[test]
    fn the_token_is_read_for_each_request() {
        let file = tempfile::NamedTempFile::new().unwrap();
        for (text, header) in [("old", "Bearer old"), ("new\n", "Bearer new")] {
            std::fs::write(file.path(), text).unwrap();
            let request = authorize(Request::new(Body::empty()), file.path());
            assert_eq!(request.headers()[AUTHORIZATION], header);
        }
    }

    #[tokio::test]
    async fn an_unreachable_api_server_is_reported_with_the_cause() {
        let directory = tempfile::tempdir().unwrap();
        // The port is reserved, and refuses connections because it does not listen.
        let socket = tokio::net::TcpSocket::new_v4().unwrap();
        socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
        let url = format!("http://{}", socket.local_addr().unwrap());
        let client = Client::open(&account(directory.path(), url)).await.unwrap();
        let error = client.all::<Node>().get("a").await.unwrap_err().to_string();
        assert!(error.contains("refused"), "{error}");
    }

    #[tokio::test]
    async fn a_url_without_a_scheme_is_rejected() {
        let directory = tempfile::tempdir().unwrap();
        let account = account(directory.path(), "localhost".to_owned());
        let error = Client::open(&account).await.err().unwrap().to_string();
        assert!(error.contains("https://"), "{error}");
    }

    #[test]
    fn statuses_are_told_apart() {
        let error = |code, reason| ApiError::from_status(code, reason, "");
        assert_eq!(error(409, "AlreadyExists"), ApiError::Exists);
        assert_eq!(error(409, "Conflict"), ApiError::Conflict);
        assert!(matches!(error(503, ""), ApiError::Unavailable(_)));
        assert!(matches!(error(403, "Forbidden"), ApiError::Refused { .. }));
    }
}
