//! An in-memory object store with fault injection.
//!
//! Invariant: as after a crash, a failed operation has no effect and all later ones fail too. The
//! exception is an operation whose response a [`Quirk`] drops.

use std::fmt;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

use futures::stream::BoxStream;
use futures::{StreamExt as _, TryStreamExt as _};
use object_store::memory::InMemory;
use object_store::path::Path;
use object_store::{
    CopyOptions, GetOptions, GetResult, ListResult, MultipartUpload, ObjectMeta, ObjectStore,
    ObjectStoreExt as _, PutMode, PutMultipartOptions, PutOptions, PutPayload, PutResult, Result,
};

use crate::repository::DESCRIPTION;
use crate::repository::storage::Storage;

/// What a storage does that nobody expects.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Quirk {
    None,
    /// Its clock jumped: the locks of all others look an hour old.
    OldLocks,
    /// With the first deletion somebody takes all locks away.
    StolenLocks,
    /// The answer to the put of a manifest is lost, and the client says so.
    LostAnswer,
    /// It puts over what is there, though it is asked not to; and somebody else makes the repository right after it was looked for.
    Overwrites,
    /// It deletes slowly, also when nobody waits for the answer any more; and refuses to delete anything else meanwhile.
    SlowDeletions,
    /// Reads count towards its death too, and a deletion of several objects can die halfway.
    DiesAtAnyRequest,
    /// It stores packs with a wrong last byte.
    GarblesPacks,
    /// It refuses this many ranged reads.
    RefusesRanges(usize),
    /// The listings whose numbers are set in this mask are empty.
    EmptyListings(u64),
    /// It never lists the folder of the manifests.
    HidesManifests,
    /// It has room for no byte.
    Full,
    /// The first read of each pack fails, as after NFS has lost its handle.
    StalePacks,
}

/// Reads that are under way.
#[derive(Debug, Default)]
pub struct Reads {
    now: AtomicUsize,
    most: AtomicUsize,
    pub bytes: AtomicUsize,
    pub lists: AtomicUsize,
    ranges: AtomicUsize,
    stale: Mutex<Vec<Path>>,
    /// Requests of any kind but listings.
    pub requests: AtomicUsize,
}

impl Reads {
    /// How many there were at the same time.
    pub fn most(&self) -> usize {
        self.most.load(Ordering::SeqCst)
    }
}

#[derive(Debug)]
pub struct Mortal {
    inner: Arc<InMemory>,
    /// Changes that are still carried out.
    left: Arc<AtomicI64>,
    quirk: Quirk,
    reads: Arc<Reads>,
    own_locks: Mutex<Vec<Path>>,
    deletes: Arc<AtomicBool>,
}

impl fmt::Display for Mortal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a mortal store")
    }
}

/// Objects in memory.
#[derive(Clone)]
pub struct Objects(pub Arc<InMemory>);

impl Objects {
    pub fn new() -> Self {
        Self(Arc::new(InMemory::new()))
    }

    /// A store that works.
    fn store(&self) -> Mortal {
        Mortal {
            inner: self.0.clone(),
            left: Arc::new(AtomicI64::new(i64::MAX)),
            quirk: Quirk::None,
            reads: Arc::default(),
            own_locks: Mutex::default(),
            deletes: Arc::default(),
        }
    }

    /// Storage that works.
    pub fn storage(&self) -> Storage {
        Storage::new(self.0.clone(), "memory://")
    }

    /// Storage that dies after so many changes; what is left of them is in the counter.
    pub fn dying(&self, changes: i64) -> (Storage, Arc<AtomicI64>) {
        let left = Arc::new(AtomicI64::new(changes));
        let store = Mortal {
            left: left.clone(),
            ..self.store()
        };
        (Storage::new(Arc::new(store), "memory://"), left)
    }

    /// Storage that dies after so many requests of any kind.
    pub fn killed_after(&self, requests: i64) -> Storage {
        let left = Arc::new(AtomicI64::new(requests));
        Storage::new(
            Arc::new(Mortal {
                left,
                quirk: Quirk::DiesAtAnyRequest,
                ..self.store()
            }),
            "memory://",
        )
    }

    /// An independent copy.
    pub fn fork(&self) -> Self {
        Self(Arc::new(self.0.fork()))
    }

    /// Storage that works, and its reads.
    pub fn watched(&self) -> (Storage, Arc<Reads>) {
        self.watched_with(Quirk::None)
    }

    /// Storage that has a quirk, and its reads.
    pub fn watched_with(&self, quirk: Quirk) -> (Storage, Arc<Reads>) {
        let reads = Arc::<Reads>::default();
        let store = Mortal {
            quirk,
            reads: reads.clone(),
            ..self.store()
        };
        (Storage::new(Arc::new(store), "memory://"), reads)
    }

    /// Storage that does not die, and has a quirk.
    pub fn odd(&self, quirk: Quirk) -> Storage {
        self.watched_with(quirk).0
    }

    pub async fn names(&self) -> Vec<String> {
        let list = self.0.list(None).map_ok(|m| m.location.to_string());
        let mut names: Vec<String> = list.try_collect().await.unwrap();
        names.sort();
        names
    }

    pub async fn get(&self, name: &str) -> Vec<u8> {
        let found = self.0.get(&Path::from(name)).await.unwrap();
        found.bytes().await.unwrap().to_vec()
    }

    pub async fn put(&self, name: &str, bytes: Vec<u8>) {
        self.0.put(&Path::from(name), bytes.into()).await.unwrap();
    }

    pub async fn delete(&self, name: &str) {
        self.0.delete(&Path::from(name)).await.unwrap();
    }
}

impl Mortal {
    fn change(&self) -> Result<()> {
        if self.left.fetch_sub(1, Ordering::SeqCst) > 0 {
            return Ok(());
        }
        Err(object_store::Error::Generic {
            store: "mortal",
            source: "it died".into(),
        })
    }

    /// Whether it is a lock that was put through another store.
    fn is_others_lock(&self, location: &Path) -> bool {
        let own = self.own_locks.lock().unwrap();
        is_lock(location) && !own.contains(location)
    }

    fn delete_slowly(
        &self,
        locations: BoxStream<'static, Result<Path>>,
    ) -> BoxStream<'static, Result<Path>> {
        if self.deletes.swap(true, Ordering::SeqCst) {
            let refusal = object_store::Error::Generic {
                store: "memory",
                source: "slow down".into(),
            };
            return futures::stream::once(async { Err(refusal) }).boxed();
        }
        let (inner, deletes) = (self.inner.clone(), self.deletes.clone());
        let answers = tokio::spawn(async move {
            for _ in 0..1000 {
                tokio::task::yield_now().await;
            }
            let answers: Vec<_> = inner.delete_stream(locations).collect().await;
            deletes.store(false, Ordering::SeqCst);
            answers
        });
        let answers = futures::stream::once(answers);
        answers
            .flat_map(|a| futures::stream::iter(a.unwrap()))
            .boxed()
    }

    fn alive(&self) -> Result<()> {
        if self.quirk != Quirk::DiesAtAnyRequest && self.left.load(Ordering::SeqCst) >= 0 {
            return Ok(());
        }
        self.change()
    }
}

fn is_lock(location: &Path) -> bool {
    location.as_ref().starts_with("locks/")
}

#[async_trait::async_trait]
impl ObjectStore for Mortal {
    async fn put_opts(
        &self,
        location: &Path,
        mut payload: PutPayload,
        mut options: PutOptions,
    ) -> Result<PutResult> {
        self.change()?;
        self.reads.requests.fetch_add(1, Ordering::SeqCst);
        if self.quirk == Quirk::Full && payload.content_length() > 0 {
            let source = std::io::Error::from(rustix::io::Errno::NOSPC).into();
            let store = "mortal";
            return Err(object_store::Error::Generic { store, source });
        }
        if is_lock(location) {
            self.own_locks.lock().unwrap().push(location.clone());
        }
        if self.quirk == Quirk::GarblesPacks && location.extension() == Some("pack") {
            let mut bytes = bytes::Bytes::from(payload).to_vec();
            *bytes.last_mut().unwrap() ^= 1;
            payload = bytes.into();
        }
        let is_manifest = location.as_ref().starts_with("volumes/");
        if self.quirk == Quirk::Overwrites {
            options.mode = PutMode::Overwrite;
        }
        let answer = self.inner.put_opts(location, payload, options).await?;
        match self.quirk {
            Quirk::LostAnswer if is_manifest => Err(object_store::Error::Generic {
                store: "mortal",
                source: "no answer".into(),
            }),
            _ => Ok(answer),
        }
    }

    async fn put_multipart_opts(
        &self,
        location: &Path,
        options: PutMultipartOptions,
    ) -> Result<Box<dyn MultipartUpload>> {
        self.change()?;
        self.inner.put_multipart_opts(location, options).await
    }

    async fn get_opts(&self, location: &Path, options: GetOptions) -> Result<GetResult> {
        self.alive()?;
        if self.quirk == Quirk::Overwrites && options.head && location.as_ref() == DESCRIPTION {
            return Err(object_store::Error::NotFound {
                path: location.to_string(),
                source: "it is not there yet".into(),
            });
        }
        self.reads.requests.fetch_add(1, Ordering::SeqCst);
        if let (Quirk::RefusesRanges(count), Some(_)) = (self.quirk, &options.range)
            && self.reads.ranges.fetch_add(1, Ordering::SeqCst) < count
        {
            return Err(object_store::Error::Generic {
                store: "mortal",
                source: "no range".into(),
            });
        }
        if self.quirk == Quirk::StalePacks && location.extension() == Some("pack") {
            let mut seen = self.reads.stale.lock().unwrap();
            if !seen.contains(location) {
                seen.push(location.clone());
                let (store, source) = (
                    "mortal",
                    std::io::Error::from(rustix::io::Errno::STALE).into(),
                );
                return Err(object_store::Error::Generic { store, source });
            }
        }
        let has_body = !options.head;
        let now = self.reads.now.fetch_add(1, Ordering::SeqCst) + 1;
        self.reads.most.fetch_max(now, Ordering::SeqCst);
        // Those that do not wait for this one begin.
        tokio::task::yield_now().await;
        let mut answer = self.inner.get_opts(location, options).await;
        self.reads.now.fetch_sub(1, Ordering::SeqCst);
        let body = answer.as_ref().ok().filter(|_| has_body);
        let bytes = body.map_or(0, |found| found.range.end - found.range.start);
        self.reads.bytes.fetch_add(bytes as usize, Ordering::SeqCst);
        if self.quirk == Quirk::OldLocks
            && self.is_others_lock(location)
            && let Ok(found) = &mut answer
        {
            found.meta.last_modified -= chrono::TimeDelta::hours(1);
        }
        answer
    }

    fn delete_stream(
        &self,
        locations: BoxStream<'static, Result<Path>>,
    ) -> BoxStream<'static, Result<Path>> {
        if let Err(e) = self.change() {
            return futures::stream::once(async { Err(e) }).boxed();
        }
        self.reads.requests.fetch_add(1, Ordering::SeqCst);
        if self.quirk == Quirk::SlowDeletions {
            return self.delete_slowly(locations);
        }
        if self.quirk == Quirk::DiesAtAnyRequest {
            let left = self.left.clone();
            let is_alive =
                move |_: &_| futures::future::ready(left.fetch_sub(1, Ordering::SeqCst) > 0);
            return self
                .inner
                .delete_stream(locations.take_while(is_alive).boxed());
        }
        let deleted = self.inner.delete_stream(locations);
        if self.quirk != Quirk::StolenLocks {
            return deleted;
        }
        let locks = self.inner.list(Some(&Path::from("locks")));
        let stolen = self
            .inner
            .delete_stream(locks.map_ok(|m| m.location).boxed());
        let stolen = stolen.filter(|_| futures::future::ready(false));
        stolen.chain(deleted).boxed()
    }

    fn list(&self, prefix: Option<&Path>) -> BoxStream<'static, Result<ObjectMeta>> {
        if let Err(e) = self.alive() {
            return futures::stream::once(async { Err(e) }).boxed();
        }
        let number = self.reads.lists.fetch_add(1, Ordering::SeqCst);
        match self.quirk {
            Quirk::EmptyListings(mask) if number < 64 && (mask >> number) & 1 == 1 => {
                futures::stream::empty().boxed()
            }
            Quirk::HidesManifests if prefix.is_some_and(|p| p.as_ref() == "volumes") => {
                futures::stream::empty().boxed()
            }
            _ => self.inner.list(prefix),
        }
    }

    async fn list_with_delimiter(&self, prefix: Option<&Path>) -> Result<ListResult> {
        self.alive()?;
        self.inner.list_with_delimiter(prefix).await
    }

    async fn copy_opts(&self, from: &Path, to: &Path, options: CopyOptions) -> Result<()> {
        self.change()?;
        self.inner.copy_opts(from, to, options).await
    }
}
