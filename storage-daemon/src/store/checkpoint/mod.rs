//! The index checkpoint, which spares an open the scan of all sectors (docs/internals/store.md,
//! "Checkpoint").
//!
//! The chain is a log of the index. It holds an *image* of every chunk, written in steps, and the
//! changes of every write-back pass since the image began.
//!
//! Invariants:
//! - Sectors differ from the chain that the superblock names only in the pages of its intent.
//! - No image is taken between a pass's intent and the end of its commit.
//! - Frames are durable before the superblock names them, and are freed only after it durably
//!   stops naming them.
//! - The chain lives in free space, and is given up before clients need that.

mod image;

use std::collections::BTreeSet;

use ashlar_platform::buffer::AlignedBuffer;
use ashlar_platform::invariant;
use ashlar_proto::ids::PAGE_SIZE;

use crate::format::{CheckpointRoot, FrameBuilder, FrameHeader, IO_BLOCK};
use crate::store::api::StoreCommand;
use crate::store::contents::Contents;
use crate::store::device::Device;
use crate::store::device::io_queue::IoOwner;
use crate::store::device::superblock::SuperblockAction;
use crate::store::device::sync::SyncAction;
use crate::store::index::Slot;
use crate::store::load::Load;
use crate::store::space::allocator::Allocator;
use crate::store::space::high_water::HIGH_WATER_FIRST;

/// A new image begins when the chain exceeds the last one by half, and by this many frames.
const SLACK_FRAMES: usize = 4;

/// A low estimate of the data pages that one frame describes.
const PAGES_PER_FRAME: u32 = 2048;

#[derive(Clone, Copy, Default)]
enum Activity {
    #[default]
    Idle,
    /// Frames are being written and, if they change the root, synced.
    Writing {
        left: usize,
        root: Option<CheckpointRoot>,
    },
    /// The superblock is being updated.
    Publishing,
}

/// An image in progress.
#[derive(Clone, Copy)]
struct Image {
    /// The position of its first frame in the chain.
    start: usize,
    cursor: image::Cursor,
}

/// Maintains the chain.
#[derive(Default)]
pub(crate) struct Checkpointer {
    /// The pages of the frames, then the one reserved for the next. Empty without a chain.
    pages: Vec<u32>,
    /// The last frame's checksum.
    checksum: u32,
    /// The frames of the last image, or of the last chain that did not fit.
    image_frames: usize,
    image: Option<Image>,
    /// Pages to free after the next superblock update.
    retired: Vec<u32>,
    /// The chunks of an interrupted pass, which the chain may describe wrongly: (slot, chunk).
    stale: BTreeSet<(Slot, u32)>,
    /// A pass is between its intent and the end of its commit.
    is_held: bool,
    /// A frame is corrupt, and no image has begun since that was found.
    is_corrupt: bool,
    activity: Activity,
}

impl Checkpointer {
    /// Continues the chain that recovery has loaded.
    pub(crate) fn resume(
        root: CheckpointRoot,
        pages: Vec<u32>,
        stale: BTreeSet<(Slot, u32)>,
    ) -> Self {
        Self {
            pages,
            checksum: root.checksum,
            image_frames: root.image_frames as usize,
            stale,
            ..Self::default()
        }
    }

    /// The pages that the chain occupies.
    pub(crate) fn pages(&self) -> &[u32] {
        &self.pages
    }

    #[inline]
    pub(crate) fn is_idle(&self) -> bool {
        matches!(self.activity, Activity::Idle)
    }

    /// Takes the changes of a pass, which may write its sectors once this is idle again. Returns
    /// false if the pass must ask again later.
    pub(crate) fn declare(
        &mut self,
        device: &mut Device,
        contents: &mut Contents,
        intent: &mut Option<FrameBuilder>,
        out: &mut Vec<StoreCommand>,
    ) -> bool {
        invariant!(!self.is_held, "an intent is committed before the next one");
        if !self.is_idle() || !self.stale.is_empty() {
            return false;
        }
        if !self.pages.is_empty()
            && let Some(frames) = intent.take()
        {
            if !self.has_room(device, &contents.allocator, &frames) {
                *intent = Some(frames);
                return false;
            }
            let left = self.append(device, &mut contents.allocator, frames, out);
            self.activity = Activity::Writing {
                left,
                root: device.superblock.checkpoint.map(|_| self.root(left)),
            };
        }
        self.is_held = true;
        true
    }

    /// Has an image replace the chain that starts at this page. Returns false if one already has.
    pub(crate) fn mark_corrupt(&mut self, first_page: u32) -> bool {
        let is_current = self.pages.first() == Some(&first_page);
        self.is_corrupt |= is_current;
        is_current
    }

    pub(crate) fn on_pass_committed(&mut self) {
        self.is_held = false;
    }

    /// Gives up the chain, corrects it, or writes a step of an image.
    #[inline]
    pub(crate) fn pump(
        &mut self,
        load: Load,
        device: &mut Device,
        contents: &mut Contents,
        out: &mut Vec<StoreCommand>,
    ) {
        if !self.is_idle() || !contents.index.format.has_checkpoint() {
            return;
        }
        if !self.pages.is_empty() && !contents.allocator.can_lend(0) {
            self.abandon(device);
        } else if !self.stale.is_empty() {
            self.correct(device, contents, out);
        } else if load.ready
            && !self.is_held
            && (self.image.is_some() || self.is_image_due(&contents.allocator))
        {
            self.continue_image(device, contents, out);
        }
    }

    fn is_image_due(&self, allocator: &Allocator) -> bool {
        if !self.pages.is_empty() {
            return self.is_corrupt || self.pages.len() > self.image_frames * 3 / 2 + SLACK_FRAMES;
        }
        let expected = (self.image_frames as u32).max(allocator.used() / PAGES_PER_FRAME);
        allocator.can_lend(
            expected
                .saturating_mul(2)
                .saturating_add(2 * SLACK_FRAMES as u32),
        )
    }

    /// Overrides the intent of an interrupted pass with what recovery found.
    fn correct(
        &mut self,
        device: &mut Device,
        contents: &mut Contents,
        out: &mut Vec<StoreCommand>,
    ) {
        let mut frames = FrameBuilder::default();
        for &(slot, chunk) in &self.stale {
            if let Some(replica) = contents.index.by_slot(slot) {
                image::encode_chunk(replica, chunk, &mut frames);
            }
        }
        if self.has_room(device, &contents.allocator, &frames) {
            self.stale.clear();
            let left = self.append(device, &mut contents.allocator, frames, out);
            self.activity = Activity::Writing {
                left,
                root: Some(self.root(0)),
            };
        }
    }

    fn continue_image(
        &mut self,
        device: &mut Device,
        contents: &mut Contents,
        out: &mut Vec<StoreCommand>,
    ) {
        let Image { start, cursor } = self.image.unwrap_or(Image {
            start: self.pages.len().saturating_sub(1),
            cursor: (Slot::FIRST, 0),
        });
        let mut frames = FrameBuilder::default();
        let next = image::encode_from(
            &contents.index,
            cursor,
            device.config.checkpoint_step_bytes,
            &mut frames,
        );
        if !self.has_room(device, &contents.allocator, &frames) {
            return;
        }
        let left = self.append(device, &mut contents.allocator, frames, out);
        self.is_corrupt &= self.image.is_some();
        self.image = next.map(|cursor| Image { start, cursor });
        if next.is_none() {
            self.retired.extend(self.pages.drain(..start));
            self.image_frames = self.pages.len() - 1;
        }
        self.activity = Activity::Writing {
            left,
            root: next.is_none().then(|| self.root(0)),
        };
    }

    /// Whether the frames can be appended now. Gives up the chain if the disk is too full.
    fn has_room(
        &mut self,
        device: &mut Device,
        allocator: &Allocator,
        frames: &FrameBuilder,
    ) -> bool {
        let needed = frames.bytes().div_ceil(PAGE_SIZE) + 1;
        // The high-water mark keeps only so many pages ready.
        let ready_max = allocator.ready().max(HIGH_WATER_FIRST / 2);
        if !allocator.can_lend(needed as u32) || needed as u32 > ready_max {
            self.image_frames = self.image_frames.max(needed);
            self.abandon(device);
            return false;
        }
        allocator.ready() as usize >= needed
    }

    fn abandon(&mut self, device: &mut Device) {
        tracing::info!(disk = %device.superblock.disk, "no room for the index checkpoint; the disk opens slowly until it is rebuilt");
        self.image_frames = self.image_frames.max(self.pages.len());
        self.image = None;
        self.stale.clear();
        self.retired.append(&mut self.pages);
        self.publish(device, None);
    }

    /// Writes frames for which there is room. Returns their number.
    fn append(
        &mut self,
        device: &mut Device,
        allocator: &mut Allocator,
        frames: FrameBuilder,
        out: &mut Vec<StoreCommand>,
    ) -> usize {
        let mut frames = frames.finish();
        let start = self.pages.len().saturating_sub(1);
        self.pages.resize_with(start + frames.len() + 1, || {
            allocator
                .allocate_unreserved()
                .expect("has_room found the pages")
        });
        allocator.set_borrowed(self.pages.len() as u32);
        for (frame, pages) in frames.iter_mut().zip(self.pages[start..].windows(2)) {
            let header = FrameHeader {
                previous: self.checksum,
                next_page: pages[1],
                sector_generation: device.sector_generation,
            };
            self.checksum = header.seal(frame, device.salt);
            let mut buffer = AlignedBuffer::zeroed(frame.len().next_multiple_of(IO_BLOCK));
            buffer[..frame.len()].copy_from_slice(frame);
            device.io.write_block(
                IoOwner::Checkpoint,
                device.geometry.page_offset(pages[0]),
                buffer.freeze(),
                out,
            );
        }
        frames.len()
    }

    fn root(&self, intent_frames: usize) -> CheckpointRoot {
        CheckpointRoot {
            first_page: self.pages[0],
            frames: self.pages.len() as u32 - 1,
            intent_frames: intent_frames as u32,
            image_frames: self.image_frames as u32,
            checksum: self.checksum,
        }
    }

    fn publish(&mut self, device: &mut Device, root: Option<CheckpointRoot>) {
        self.activity = Activity::Publishing;
        device.superblock.checkpoint = root;
        device
            .superblock_writer
            .request(SuperblockAction::Checkpoint);
    }

    pub(crate) fn on_written(&mut self, device: &mut Device) {
        match &mut self.activity {
            Activity::Writing {
                left: 1,
                root: None,
            } => self.activity = Activity::Idle,
            Activity::Writing { left: 1, .. } => {
                device.sync.request_after_write(SyncAction::Checkpoint)
            }
            Activity::Writing { left, .. } => *left -= 1,
            Activity::Idle | Activity::Publishing => {
                invariant!(false, "frames are written before the superblock names them");
            }
        }
    }

    pub(crate) fn on_synced(&mut self, device: &mut Device) {
        if let Activity::Writing { root, .. } = self.activity {
            self.publish(device, root);
        }
    }

    pub(crate) fn on_published(&mut self, allocator: &mut Allocator) {
        self.activity = Activity::Idle;
        for page in std::mem::take(&mut self.retired) {
            allocator.release(page);
        }
        allocator.set_borrowed(self.pages.len() as u32);
    }
}
