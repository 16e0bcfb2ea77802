//! An S3 bucket that adapts to its server, through clients with different settings.
//!
//! Invariant: an optional part of the S3 API is used only if the server demands it (checksums), or
//! until the server has refused it (bulk deletion).

use std::collections::BTreeMap;
use std::fmt;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use futures::stream::{self, BoxStream};
use futures::{StreamExt as _, TryStreamExt as _};
use object_store::aws::{AmazonS3, AmazonS3Builder, AmazonS3ConfigKey as Key, Checksum};
use object_store::path::Path;
use object_store::{
    ClientConfigKey, CopyOptions, GetOptions, GetResult, ListResult, MultipartUpload, ObjectMeta,
    ObjectStore, PutMultipartOptions, PutOptions, PutPayload, PutResult, Result, RetryConfig,
};

/// Time limit for a response, and for each part of its body.
const RESPONSE_TIMEOUT: &str = "30s";
/// The same for a large upload, whose response follows its last byte. Six packs that share 2 Mbit/s
/// take 7 minutes. TCP detects a dead peer much sooner.
const UPLOAD_TIMEOUT: &str = "20m";
const UPLOAD_RETRY_TIMEOUT: Duration = Duration::from_secs(3600);
const SMALL_BYTES_MAX: usize = 32 << 10;
const BULK_OBJECTS_MAX: usize = 1000;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Use {
    Put { is_large: bool, has_checksum: bool },
    BulkDelete,
}

#[derive(Clone)]
pub(super) struct Bucket(Arc<Clients>);

struct Clients {
    builder: AmazonS3Builder,
    main: AmazonS3,
    /// Built on first use, with the credentials of `main`.
    others: Mutex<BTreeMap<Use, AmazonS3>>,
    needs_checksums: AtomicBool,
    lacks_bulk_delete: AtomicBool,
}

/// Sets the time limit, unless the user has set one.
fn with_timeout(builder: &AmazonS3Builder, limit: &str) -> AmazonS3Builder {
    let [read, total] = [ClientConfigKey::ReadTimeout, ClientConfigKey::Timeout].map(Key::Client);
    match builder
        .get_config_value(&read)
        .or(builder.get_config_value(&total))
    {
        Some(_) => builder.clone(),
        None => builder.clone().with_config(read, limit),
    }
}

impl Bucket {
    pub fn new(builder: AmazonS3Builder) -> Result<Self> {
        let main = with_timeout(&builder, RESPONSE_TIMEOUT)
            .with_disable_bulk_delete(true)
            .build()?;
        let plain = Use::Put {
            is_large: false,
            has_checksum: false,
        };
        Ok(Self(Arc::new(Clients {
            builder: builder.with_credentials(main.credentials().clone()),
            others: Mutex::new([(plain, main.clone())].into()),
            main,
            needs_checksums: AtomicBool::default(),
            lacks_bulk_delete: AtomicBool::default(),
        })))
    }

    fn client(&self, purpose: Use) -> Result<AmazonS3> {
        let mut others = self.0.others.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(client) = others.get(&purpose) {
            return Ok(client.clone());
        }
        let (limit, retry) = match purpose {
            Use::Put { is_large: true, .. } => (
                UPLOAD_TIMEOUT,
                RetryConfig {
                    retry_timeout: UPLOAD_RETRY_TIMEOUT,
                    ..RetryConfig::default()
                },
            ),
            Use::Put { .. } => (RESPONSE_TIMEOUT, RetryConfig::default()),
            Use::BulkDelete => (
                RESPONSE_TIMEOUT,
                RetryConfig {
                    max_retries: 2,
                    ..RetryConfig::default()
                },
            ),
        };
        let mut builder = with_timeout(&self.0.builder, limit).with_retry(retry);
        if matches!(
            purpose,
            Use::Put {
                has_checksum: true,
                ..
            }
        ) {
            builder = builder.with_checksum_algorithm(Checksum::SHA256);
        }
        Ok(others.entry(purpose).or_insert(builder.build()?).clone())
    }

    async fn delete_batch(self, paths: Vec<Path>) -> Result<Vec<Result<Path>>> {
        let all = || stream::iter(paths.clone()).map(Ok).boxed();
        if paths.len() > 1 && !self.0.lacks_bulk_delete.load(Relaxed) {
            let results: Vec<_> = self
                .client(Use::BulkDelete)?
                .delete_stream(all())
                .collect()
                .await;
            if results.iter().any(Result::is_ok) {
                return Ok(results);
            }
            self.0.lacks_bulk_delete.store(true, Relaxed);
        }
        Ok(self.0.main.delete_stream(all()).collect().await)
    }
}

impl fmt::Display for Bucket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.0.main, f)
    }
}

/// The builder would print the credentials.
impl fmt::Debug for Bucket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

#[async_trait::async_trait]
impl ObjectStore for Bucket {
    async fn put_opts(
        &self,
        path: &Path,
        payload: PutPayload,
        options: PutOptions,
    ) -> Result<PutResult> {
        let (is_large, has_checksum) = (
            payload.content_length() > SMALL_BYTES_MAX,
            self.0.needs_checksums.load(Relaxed),
        );
        let client = self.client(Use::Put {
            is_large,
            has_checksum,
        })?;
        match client
            .put_opts(path, payload.clone(), options.clone())
            .await
        {
            // A bucket with Object Lock responds so. The library exposes the status only as text.
            Err(error) if !has_checksum && error.to_string().contains("400 Bad Request") => {
                let client = self.client(Use::Put {
                    is_large,
                    has_checksum: true,
                })?;
                let stored = client.put_opts(path, payload, options).await?;
                self.0.needs_checksums.store(true, Relaxed);
                Ok(stored)
            }
            result => result,
        }
    }

    fn delete_stream(
        &self,
        paths: BoxStream<'static, Result<Path>>,
    ) -> BoxStream<'static, Result<Path>> {
        let bucket = self.clone();
        let batches = paths.try_chunks(BULK_OBJECTS_MAX).map_err(|error| error.1);
        batches
            .and_then(move |batch| bucket.clone().delete_batch(batch))
            .map_ok(stream::iter)
            .try_flatten()
            .boxed()
    }

    async fn put_multipart_opts(
        &self,
        path: &Path,
        options: PutMultipartOptions,
    ) -> Result<Box<dyn MultipartUpload>> {
        self.0.main.put_multipart_opts(path, options).await
    }

    async fn get_opts(&self, path: &Path, options: GetOptions) -> Result<GetResult> {
        self.0.main.get_opts(path, options).await
    }

    fn list(&self, prefix: Option<&Path>) -> BoxStream<'static, Result<ObjectMeta>> {
        self.0.main.list(prefix)
    }

    async fn list_with_delimiter(&self, prefix: Option<&Path>) -> Result<ListResult> {
        self.0.main.list_with_delimiter(prefix).await
    }

    async fn copy_opts(&self, from: &Path, to: &Path, options: CopyOptions) -> Result<()> {
        self.0.main.copy_opts(from, to, options).await
    }
}
