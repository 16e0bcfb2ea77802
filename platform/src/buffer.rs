//! Memory for O_DIRECT: buffers aligned to 4096 bytes, drawn from a pool and returned to it when the last
//! reference is dropped, on whichever thread that happens.
//!
//! Invariants:
//! - The whole capacity of a buffer is initialised from birth (zeroed once, later old contents), so no
//!   method can expose uninitialised memory; `resize` zeroes what it adds, `set_len` does not.
//! - A buffer has one owner until `freeze`, and is immutable after it.
//! - Large buffers are mappings of their own. From the heap they would leave holes where small things settle that live for long, so that the
//!   next ones find no room: a storage daemon grew by 350 MiB within a minute of write-back.
//! - A pool for a disk cuts its large buffers from huge pages, so that each is one piece of physical memory. A device takes a request in so many pieces:
//!   of 4 KiB each, one request of 1 MiB fills the queue of a virtual disk, which then reads at a quarter of its speed. Each buffer is unmapped
//!   by itself all the same; the kernel takes that part of a huge page back with the rest of it, or when memory runs short.
//! - A pool keeps at most its bound of idle bytes; the rest goes back to the allocator, first of the size that it has most of: so
//!   what was needed once does not take the room of what is needed now.
#![expect(unsafe_code, reason = "aligned allocation")]

use std::alloc::{self, Layout};
use std::fmt;
use std::mem::ManuallyDrop;
use std::ops::{Deref, DerefMut};
use std::ptr::NonNull;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;

/// Alignment of every buffer's start and capacity.
pub const ALIGNMENT: usize = 4096;
/// Largest buffer that a pool keeps; larger ones are allocated exactly and freed.
pub const POOLED_MAX: usize = 4 * 1024 * 1024;
/// Idle bytes that a pool keeps unless told otherwise.
pub const POOL_IDLE_MAX: usize = 16 * 1024 * 1024;
/// Capacities of pooled buffers: 2^k and 3 * 2^(k-1) times 4 KiB, so that at most a third is wasted.
const CLASSES: usize = 21;

/// Buffers from this size on are mapped, not allocated.
const MAPPED_MIN: usize = 64 * 1024;
/// A transparent huge page, where pages have [`ALIGNMENT`] bytes.
const HUGE_PAGE: usize = 2 * 1024 * 1024;

/// Memory of `ALIGNMENT`-aligned, fully initialised bytes.
struct Block {
    start: NonNull<u8>,
    capacity: usize,
}

// SAFETY: a Block owns its memory exclusively, as a Vec does.
unsafe impl Send for Block {}
// SAFETY: shared access to a Block only reads.
unsafe impl Sync for Block {}

impl Block {
    fn layout(capacity: usize) -> Layout {
        debug_assert!(capacity > 0 && capacity.is_multiple_of(ALIGNMENT));
        Layout::from_size_align(capacity, ALIGNMENT).expect("a capacity below isize::MAX")
    }

    fn allocate(capacity: usize) -> Self {
        let layout = Self::layout(capacity);
        if capacity >= MAPPED_MIN {
            return Self::map(layout);
        }
        // SAFETY: the layout's size is not zero: callers round up to at least one ALIGNMENT.
        let start = unsafe { alloc::alloc_zeroed(layout) };
        let Some(start) = NonNull::new(start) else {
            alloc::handle_alloc_error(layout)
        };
        Self { start, capacity }
    }

    /// Pages of zeros, which the kernel aligns to at least [`ALIGNMENT`].
    fn map(layout: Layout) -> Self {
        let protection = libc::PROT_READ | libc::PROT_WRITE;
        let flags = libc::MAP_PRIVATE | libc::MAP_ANONYMOUS;
        // SAFETY: a new mapping at an address of the kernel's choice touches no memory that is in use.
        let start = unsafe {
            libc::mmap(
                std::ptr::null_mut(),
                layout.size(),
                protection,
                flags,
                -1,
                0,
            )
        };
        match NonNull::new(start.cast::<u8>()) {
            Some(start) if start.as_ptr().cast() != libc::MAP_FAILED => Self {
                start,
                capacity: layout.size(),
            },
            _ => alloc::handle_alloc_error(layout),
        }
    }
}

/// Gives pages of a mapping back to the kernel.
///
/// # Safety
/// Nobody refers to them any more.
unsafe fn unmap(start: NonNull<u8>, length: usize) {
    if length > 0 {
        // SAFETY: as the caller promises.
        let result = unsafe { libc::munmap(start.as_ptr().cast(), length) };
        debug_assert_eq!(result, 0);
    }
}

/// Mapped memory that begins with a huge page, as far as no block was cut from it yet.
struct HugePages {
    start: NonNull<u8>,
    left: usize,
}

// SAFETY: it owns its memory exclusively, and never touches it.
unsafe impl Send for HugePages {}

impl HugePages {
    /// So many as hold `capacity` bytes. Where the kernel has none, or is told not to give any, they are common pages.
    fn map(capacity: usize) -> Self {
        let left = capacity.next_multiple_of(HUGE_PAGE);
        let mapped = ManuallyDrop::new(Block::map(Block::layout(left + HUGE_PAGE)));
        let address = mapped.start.addr().get();
        let before = address.next_multiple_of(HUGE_PAGE) - address;
        // SAFETY: `before` is less than a huge page, so that all three parts lie within the mapping, which nobody else knows.
        unsafe {
            let start = mapped.start.add(before);
            unmap(mapped.start, before);
            unmap(start.add(left), HUGE_PAGE - before);
            libc::madvise(start.as_ptr().cast(), left, libc::MADV_HUGEPAGE);
            Self { start, left }
        }
    }

    /// A block of at least [`MAPPED_MIN`] bytes; of new pages if too little is left.
    fn cut(&mut self, capacity: usize) -> Block {
        debug_assert!(capacity >= MAPPED_MIN);
        if capacity > self.left {
            *self = Self::map(capacity);
        }
        let start = self.start;
        // SAFETY: so much is left.
        self.start = unsafe { start.add(capacity) };
        self.left -= capacity;
        Block { start, capacity }
    }
}

impl Drop for HugePages {
    fn drop(&mut self) {
        // SAFETY: no block has any of what is left.
        unsafe { unmap(self.start, self.left) }
    }
}

impl Drop for Block {
    fn drop(&mut self) {
        if self.capacity >= MAPPED_MIN {
            // SAFETY: these pages were mapped, and are owned by this Block alone.
            return unsafe { unmap(self.start, self.capacity) };
        }
        // SAFETY: allocated in `allocate` with the same layout and owned by this Block alone.
        unsafe { alloc::dealloc(self.start.as_ptr(), Self::layout(self.capacity)) }
    }
}

/// A growable-up-to-its-capacity byte buffer whose start is aligned to [`ALIGNMENT`].
pub struct AlignedBuffer {
    /// Always some, except while being dropped.
    block: Option<Block>,
    length: usize,
    pool: Option<BufferPool>,
}

impl AlignedBuffer {
    /// An empty buffer outside any pool, of at least `capacity` bytes.
    #[must_use]
    pub fn with_capacity(capacity: usize) -> Self {
        Self {
            block: Some(Block::allocate(round_up(capacity))),
            length: 0,
            pool: None,
        }
    }

    /// A buffer of `length` zero bytes outside any pool.
    #[must_use]
    pub fn zeroed(length: usize) -> Self {
        let mut buffer = Self::with_capacity(length);
        buffer.length = length;
        buffer
    }

    fn block(&self) -> &Block {
        self.block.as_ref().expect("present until dropped")
    }

    /// Bytes that fit: a multiple of [`ALIGNMENT`].
    #[must_use]
    pub fn capacity(&self) -> usize {
        self.block().capacity
    }

    /// Bytes that may still be appended.
    #[must_use]
    pub fn spare(&self) -> usize {
        self.capacity() - self.length
    }

    /// Sets the length; bytes that it adds have unspecified (old) contents.
    ///
    /// # Panics
    /// If `length` exceeds the capacity.
    pub fn set_len(&mut self, length: usize) {
        assert!(
            length <= self.capacity(),
            "{length} bytes in a buffer of {}",
            self.capacity()
        );
        self.length = length;
    }

    /// Sets the length; bytes that it adds are zero.
    ///
    /// # Panics
    /// If `length` exceeds the capacity.
    pub fn resize(&mut self, length: usize) {
        let old = self.length;
        self.set_len(length);
        if length > old {
            self[old..].fill(0);
        }
    }

    /// Appends zeros up to a multiple of `alignment` bytes.
    ///
    /// # Panics
    /// If that exceeds the capacity or `alignment` is zero.
    pub fn pad_to(&mut self, alignment: usize) {
        self.resize(self.length.next_multiple_of(alignment));
    }

    /// Appends bytes.
    ///
    /// # Panics
    /// If they exceed the capacity.
    pub fn extend_from_slice(&mut self, bytes: &[u8]) {
        let old = self.length;
        self.set_len(old + bytes.len());
        self[old..].copy_from_slice(bytes);
    }

    /// Empties the buffer.
    pub fn clear(&mut self) {
        self.length = 0;
    }

    /// Makes the buffer immutable and shareable, without a copy. It returns to its pool when the last
    /// slice of it is dropped.
    #[must_use]
    pub fn freeze(self) -> Bytes {
        if self.length == 0 {
            Bytes::new()
        } else {
            Bytes::from_owner(self)
        }
    }
}

impl Deref for AlignedBuffer {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        // SAFETY: the block is valid and initialised for its capacity, and length <= capacity.
        unsafe { std::slice::from_raw_parts(self.block().start.as_ptr(), self.length) }
    }
}

impl DerefMut for AlignedBuffer {
    fn deref_mut(&mut self) -> &mut [u8] {
        // SAFETY: as in `deref`; the block is owned by this buffer alone.
        unsafe { std::slice::from_raw_parts_mut(self.block().start.as_ptr(), self.length) }
    }
}

impl AsRef<[u8]> for AlignedBuffer {
    fn as_ref(&self) -> &[u8] {
        self
    }
}

impl AsMut<[u8]> for AlignedBuffer {
    fn as_mut(&mut self) -> &mut [u8] {
        self
    }
}

impl fmt::Debug for AlignedBuffer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "AlignedBuffer({} of {} bytes)",
            self.length,
            self.capacity()
        )
    }
}

impl Drop for AlignedBuffer {
    fn drop(&mut self) {
        if let (Some(pool), Some(block)) = (self.pool.take(), self.block.take()) {
            pool.put_back(block);
        }
    }
}

/// Idle buffers by size class; clones share them.
#[derive(Clone)]
pub struct BufferPool {
    shared: Arc<Shared>,
}

struct Shared {
    idle: Mutex<Idle>,
    idle_max: usize,
}

struct Idle {
    classes: [Vec<Block>; CLASSES],
    bytes: usize,
    /// Where large buffers come from, in a pool for a disk.
    huge: Option<HugePages>,
}

impl Idle {
    /// A buffer of the class that has most bytes.
    fn take_of_fullest(&mut self) -> Option<Block> {
        let fullest = self.classes.iter_mut().max_by_key(|class| {
            let capacity = class.first().map_or(0, |block| block.capacity);
            capacity * class.len()
        });
        fullest?.pop()
    }
}

impl Default for BufferPool {
    fn default() -> Self {
        Self::new(POOL_IDLE_MAX)
    }
}

impl BufferPool {
    /// A pool that keeps at most `idle_max` bytes of unused buffers.
    #[must_use]
    pub fn new(idle_max: usize) -> Self {
        let idle = Mutex::new(Idle {
            classes: std::array::from_fn(|_| Vec::new()),
            bytes: 0,
            huge: None,
        });
        Self {
            shared: Arc::new(Shared { idle, idle_max }),
        }
    }

    /// From now on large buffers are cut from huge pages, of which less than one more is held than is asked for.
    pub fn use_huge_pages(&self) {
        // Larger pages cannot be given back block by block.
        if rustix::param::page_size() == ALIGNMENT {
            self.idle().huge = Some(HugePages {
                start: NonNull::dangling(),
                left: 0,
            });
        }
    }

    fn idle(&self) -> MutexGuard<'_, Idle> {
        self.shared
            .idle
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }

    /// An empty buffer of at least `capacity` bytes.
    #[must_use]
    pub fn with_capacity(&self, capacity: usize) -> AlignedBuffer {
        let Some((class, capacity)) = class_for(capacity) else {
            return AlignedBuffer::with_capacity(capacity);
        };
        let found = {
            let mut idle = self.idle();
            let block = idle.classes[class].pop();
            if block.is_some() {
                idle.bytes -= capacity;
            }
            let huge = idle.huge.as_mut().filter(|_| capacity >= MAPPED_MIN);
            block.or_else(|| Some(huge?.cut(capacity)))
        };
        let block = found.unwrap_or_else(|| Block::allocate(capacity));
        AlignedBuffer {
            block: Some(block),
            length: 0,
            pool: Some(self.clone()),
        }
    }

    /// A buffer of `length` bytes with unspecified contents: for reads, which overwrite them.
    #[must_use]
    pub fn take(&self, length: usize) -> AlignedBuffer {
        let mut buffer = self.with_capacity(length);
        buffer.set_len(length);
        buffer
    }

    /// A copy of `bytes` in an aligned buffer.
    #[must_use]
    pub fn copy_of(&self, bytes: &[u8]) -> AlignedBuffer {
        let mut buffer = self.with_capacity(bytes.len());
        buffer.extend_from_slice(bytes);
        buffer
    }

    /// Bytes of unused buffers that the pool holds.
    #[must_use]
    pub fn idle_bytes(&self) -> usize {
        self.idle().bytes
    }

    fn put_back(&self, block: Block) {
        let Some((class, capacity)) = class_for(block.capacity) else {
            return;
        };
        debug_assert_eq!(capacity, block.capacity);
        let mut idle = self.idle();
        idle.bytes += capacity;
        idle.classes[class].push(block);
        while idle.bytes > self.shared.idle_max
            && let Some(surplus) = idle.take_of_fullest()
        {
            idle.bytes -= surplus.capacity;
        }
    }
}

impl fmt::Debug for BufferPool {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "BufferPool({} bytes idle)", self.idle_bytes())
    }
}

/// A capacity of at least one and otherwise whole multiples of [`ALIGNMENT`].
fn round_up(capacity: usize) -> usize {
    capacity.max(1).next_multiple_of(ALIGNMENT)
}

/// The size class that holds `capacity` bytes, and its capacity; `None` above [`POOLED_MAX`].
fn class_for(capacity: usize) -> Option<(usize, usize)> {
    if capacity > POOLED_MAX {
        return None;
    }
    let pages = round_up(capacity) / ALIGNMENT;
    // Classes: 1, 2, 3, 4, 6, 8, 12, ... pages: index 2k-1 is 3 * 2^(k-1) for k >= 1, index 2k is 2^k
    // shifted so that indexes ascend with sizes.
    let power = pages.next_power_of_two();
    let exponent = power.trailing_zeros() as usize;
    let three_quarters = power / 4 * 3;
    if exponent >= 2 && pages <= three_quarters {
        Some((2 * exponent - 1, three_quarters * ALIGNMENT))
    } else {
        Some((2 * exponent, power * ALIGNMENT))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn classes_ascend_hold_what_they_promise_and_map_to_themselves() {
        let mut last = (0, 0);
        for pages in 1..=POOLED_MAX / ALIGNMENT {
            let (class, capacity) = class_for(pages * ALIGNMENT - 1).expect("pooled");
            assert!(
                capacity >= pages * ALIGNMENT && capacity * 2 < pages * ALIGNMENT * 3 + ALIGNMENT
            );
            assert!(class < CLASSES && class >= last.0 && capacity >= last.1);
            assert_eq!(class_for(capacity), Some((class, capacity)));
            assert_eq!(class == last.0 && last.1 != 0, capacity == last.1);
            last = (class, capacity);
        }
        assert_eq!(class_for(POOLED_MAX + 1), None);
        assert_eq!(class_for(0), Some((0, ALIGNMENT)));
    }

    #[test]
    fn buffers_are_aligned_and_return_to_the_pool_after_the_last_slice() {
        let pool = BufferPool::new(1 << 20);
        let mut buffer = pool.take(5000);
        assert_eq!(buffer.as_ptr().align_offset(ALIGNMENT), 0);
        buffer.fill(7);
        let address = buffer.as_ptr();
        let whole = buffer.freeze();
        assert_eq!(whole.as_ptr(), address);
        let slice = whole.slice(4096..);
        drop(whole);
        assert_eq!(pool.idle_bytes(), 0);
        assert!(slice.iter().all(|&byte| byte == 7));
        std::thread::spawn(move || drop(slice))
            .join()
            .expect("no panic");
        assert_eq!(pool.idle_bytes(), 8192);
        assert_eq!(pool.take(8192).as_ptr(), address);
    }

    #[test]
    fn the_pool_is_bounded_and_big_buffers_bypass_it() {
        let pool = BufferPool::new(10_000);
        let buffers = [
            pool.take(4096),
            pool.take(4096),
            pool.take(4096),
            pool.take(POOLED_MAX + 1),
        ];
        drop(buffers);
        assert_eq!(pool.idle_bytes(), 8192);
    }

    #[test]
    fn what_was_needed_once_makes_room_for_what_is_needed_now() {
        let pool = BufferPool::new(8 * 4096);
        drop([(); 8].map(|()| pool.take(4096)));
        assert_eq!(pool.idle_bytes(), 8 * 4096);
        for _ in 0..2 {
            drop([(); 2].map(|()| pool.take(8192)));
            assert_eq!(pool.idle_bytes(), 8 * 4096);
        }
        let _kept = [(); 2].map(|()| pool.take(8192));
        assert_eq!(pool.idle_bytes(), 4 * 4096);
    }

    #[test]
    fn buffers_from_huge_pages_lie_side_by_side_and_outlive_their_neighbours() {
        let pool = BufferPool::new(0);
        pool.use_huge_pages();
        let sizes = [64, 96, 1024, 1024, 3072, 64, 4096, 128].map(|kib| kib << 10);
        let mut buffers: Vec<_> = (1..).zip(sizes.map(|size| pool.take(size))).collect();
        if rustix::param::page_size() == ALIGNMENT {
            let places = buffers.iter().map(|(_, b)| b.as_ptr().addr() % HUGE_PAGE);
            let kib: Vec<_> = places.map(|place| place >> 10).collect();
            assert_eq!(kib, [0, 64, 160, 0, 0, 1024, 0, 0]);
        }
        for (byte, buffer) in &mut buffers {
            buffer.fill(*byte);
        }
        buffers.retain(|(byte, _)| byte % 2 == 0);
        drop(pool);
        for (byte, buffer) in buffers {
            assert!(buffer.iter().all(|found| *found == byte));
        }
    }

    #[test]
    fn growth_is_zeroed_although_the_memory_was_used() {
        let pool = BufferPool::default();
        pool.take(4096).fill(9);
        let mut buffer = pool.with_capacity(4096);
        buffer.extend_from_slice(&[1, 2, 3]);
        buffer.pad_to(512);
        assert_eq!(buffer.len(), 512);
        assert_eq!(&buffer[..4], &[1, 2, 3, 0]);
        assert!(buffer[3..].iter().all(|&byte| byte == 0));
        buffer.clear();
        assert!(buffer.freeze().is_empty());
    }

    #[test]
    #[should_panic(expected = "in a buffer of")]
    fn a_buffer_does_not_grow_beyond_its_capacity() {
        AlignedBuffer::with_capacity(10).set_len(4097);
    }
}
