//! The mapping of one linear memory: a private copy of its initial contents, between two guards.

#![allow(unsafe_code)]

use std::fs::File;
use std::sync::{Arc, LazyLock};
use std::{io, ptr, slice};

use rustix::mm::{self, MapFlags, MprotectFlags, ProtFlags};

use super::pagemap;
use crate::meter::setup::{Image, PAGE_BYTES};

/// The range of a 32-bit address.
pub(super) const ADDRESSABLE_BYTES: usize = 4 << 30;
/// The size of each guard. Native code checks an access only if its constant offset is larger.
pub(super) const GUARD_BYTES: usize = 32 << 20;
const MAPPED_BYTES: usize = ADDRESSABLE_BYTES + 2 * GUARD_BYTES;

/// The most private memory that a restored region keeps.
const KEPT_BYTES_MAX: usize = 8 << 20;
/// The size above which finding the private pages costs more than a few page faults save.
const EXAMINED_BYTES_MAX: usize = 128 << 20;
/// The cost of a page fault, in comparisons of a page.
const FAULT_COST: usize = 16;

/// A way to restore a region.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Method {
    /// Drops all private pages.
    Release,
    /// Overwrites them if that is cheaper.
    Overwrite,
}

impl Method {
    /// Returns the best one that works here. An emulator or a sandbox may report success and do nothing, or know no
    /// private pages. Changes would then stay in place, and this replica would diverge.
    fn best() -> Option<Method> {
        static BEST: LazyLock<Option<Method>> =
            LazyLock::new(|| [Method::Release, Method::Overwrite].into_iter().take_while(Method::works).last());
        *BEST
    }

    /// Changes and restores a page of data and a page of zeros. The second round finds them private.
    fn works(&self) -> bool {
        let data = vec![1; PAGE_BYTES as usize];
        let contents = Contents::new(Image { memory_bytes: 2 * PAGE_BYTES, start: 0, data });
        let Ok(mut region) = Region::map(Arc::new(contents)) else { return false };
        let bytes = [region.base, region.base.wrapping_add(PAGE_BYTES as usize)];
        for _ in 0..2 {
            for byte in bytes {
                // SAFETY: Both bytes are accessible, and nothing else refers to them.
                unsafe { byte.write_volatile(2) };
            }
            if region.restore_by(*self).is_err() {
                return false;
            }
            // SAFETY: As above.
            let restored = bytes.map(|byte| unsafe { byte.read_volatile() });
            if restored != [1, 0] {
                return false;
            }
        }
        true
    }
}

/// The initial state of a memory.
pub(crate) struct Contents {
    image: Image,
    /// The image's data, for all regions to share. Without this file, each region copies the data.
    file: Option<File>,
}

impl Contents {
    pub fn new(image: Image) -> Contents {
        let end = image.start.checked_add(image.data.len() as u64);
        let is_valid =
            end.is_some_and(|end| end <= image.memory_bytes) && image.memory_bytes <= ADDRESSABLE_BYTES as u64;
        assert!(is_valid, "an image lies within its memory");
        Contents { file: system::file_with(&image.data).ok(), image }
    }

    pub(super) fn memory_bytes(&self) -> usize {
        self.image.memory_bytes as usize
    }

    /// Returns the page at this address, unless it is outside the data.
    fn page(&self, address: usize, bytes: usize) -> Option<&[u8]> {
        let offset = address.checked_sub(self.image.start as usize)?;
        self.image.data.get(offset..)?.get(..bytes)
    }
}

/// The mapping of one linear memory. This one has grown, and has then been shrunk for another instance:
///
/// ```text
/// | guard | zeros | image data | zeros | inaccessible, zeroed | inaccessible | guard |
///         ^ base                       ^ accessible_bytes     ^ reached_bytes
///         <---------------------- ADDRESSABLE_BYTES ------------------------->
/// ```
pub(super) struct Region {
    base: *mut u8,
    contents: Arc<Contents>,
    accessible_bytes: usize,
    /// The end of the pages that may be private. Those beyond the accessible ones are zero.
    reached_bytes: usize,
    /// The comparisons of private pages that had not changed, since the last release.
    wasted: usize,
}

// SAFETY: A region owns its mapping, which belongs to no thread.
unsafe impl Send for Region {}

impl Region {
    pub fn map(contents: Arc<Contents>) -> io::Result<Region> {
        let flags = MapFlags::PRIVATE | system::NO_RESERVE;
        // SAFETY: The system chooses an unused address.
        let start = unsafe { mm::mmap_anonymous(ptr::null_mut(), MAPPED_BYTES, ProtFlags::empty(), flags) }?;
        let base = start.cast::<u8>().wrapping_add(GUARD_BYTES);
        let mut region = Region { base, contents, accessible_bytes: 0, reached_bytes: 0, wasted: 0 };
        system::avoid_huge_pages(base, ADDRESSABLE_BYTES);
        region.grow_to(region.contents.memory_bytes())?;

        let Contents { image: Image { start, data, .. }, file } = &*region.contents;
        let target = base.wrapping_add(*start as usize);
        let access = ProtFlags::READ | ProtFlags::WRITE;
        match file {
            _ if data.is_empty() => {}
            // SAFETY: The data lies within the accessible part, which nothing uses yet.
            Some(file) => _ = unsafe { mm::mmap(target.cast(), data.len(), access, flags | MapFlags::FIXED, file, 0) }?,
            // SAFETY: As above.
            None => unsafe { target.copy_from_nonoverlapping(data.as_ptr(), data.len()) },
        }
        Ok(region)
    }

    pub fn base(&self) -> *mut u8 {
        self.base
    }

    pub fn accessible_bytes(&self) -> usize {
        self.accessible_bytes
    }

    pub fn grow_to(&mut self, bytes: usize) -> io::Result<()> {
        self.protect(self.accessible_bytes, bytes, MprotectFlags::READ | MprotectFlags::WRITE)?;
        self.accessible_bytes = bytes;
        self.reached_bytes = self.reached_bytes.max(bytes);
        Ok(())
    }

    /// Returns to the initial size. The region must have been restored, and no instance may have it.
    pub fn shrink(&mut self) -> io::Result<()> {
        let bytes = self.contents.memory_bytes();
        self.protect(bytes, self.accessible_bytes, MprotectFlags::empty())?;
        self.accessible_bytes = bytes;
        Ok(())
    }

    fn protect(&mut self, start: usize, end: usize, access: MprotectFlags) -> io::Result<()> {
        assert!(start <= end && end <= ADDRESSABLE_BYTES, "a memory stays within its reservation");
        if start < end {
            // SAFETY: The range is part of this mapping.
            unsafe { mm::mprotect(self.base.wrapping_add(start).cast(), end - start, access) }?;
        }
        Ok(())
    }

    /// Restores the initial contents. No reference into the region may exist.
    ///
    /// Only a private page can have changed. It stays private, so that the next write needs no page fault. After a large
    /// block, most such pages are of no use, and they are released once they have cost as much as faults would.
    pub fn restore(&mut self) -> io::Result<()> {
        self.restore_by(Method::best().ok_or(io::ErrorKind::Unsupported)?)
    }

    fn restore_by(&mut self, method: Method) -> io::Result<()> {
        let page_bytes = rustix::param::page_size();
        // Without the file, releasing a page would uncover zeros in place of the data.
        if self.contents.file.is_none() {
            return Err(io::ErrorKind::Unsupported.into());
        }

        let may_overwrite = method == Method::Overwrite && self.reached_bytes <= EXAMINED_BYTES_MAX;
        if !may_overwrite {
            return self.release();
        }
        let Some(private) = pagemap::private_pages(self.base, self.reached_bytes) else { return self.release() };
        let keeps_too_much = private.len() * page_bytes > KEPT_BYTES_MAX;
        let costs_more_than_faults = self.wasted > private.len() * FAULT_COST;
        if keeps_too_much || costs_more_than_faults {
            return self.release();
        }

        for address in private {
            let has_changed = address < self.accessible_bytes && {
                // SAFETY: The page is accessible, and nothing else refers to it.
                let page = unsafe { slice::from_raw_parts_mut(self.base.add(address), page_bytes) };
                overwrite(page, self.contents.page(address, page_bytes))
            };
            if !has_changed {
                self.wasted += 1;
            }
        }
        Ok(())
    }

    /// Drops the private pages, which uncovers the file or zeros.
    fn release(&mut self) -> io::Result<()> {
        // SAFETY: The range is part of this mapping, and nothing refers to it.
        unsafe { system::drop_private_pages(self.base, self.reached_bytes) }?;
        self.reached_bytes = self.accessible_bytes;
        self.wasted = 0;
        Ok(())
    }
}

/// Gives a page these contents or zeros, and returns whether it had others.
fn overwrite(page: &mut [u8], initial: Option<&[u8]>) -> bool {
    static ZEROS: [u8; 64 << 10] = [0; _];
    let initial = initial.unwrap_or(&ZEROS[..page.len()]);
    let has_changed = page != initial;
    if has_changed {
        page.copy_from_slice(initial);
    }
    has_changed
}

impl Drop for Region {
    fn drop(&mut self) {
        // SAFETY: This is the whole mapping, and every user of it holds the region.
        _ = unsafe { mm::munmap(self.base.wrapping_sub(GUARD_BYTES).cast(), MAPPED_BYTES) };
    }
}

#[cfg(target_os = "linux")]
mod system {
    use std::fs::File;
    use std::io::{self, Write};

    use rustix::fs::{MemfdFlags, memfd_create};
    use rustix::mm::{Advice, MapFlags, madvise};

    pub const NO_RESERVE: MapFlags = MapFlags::NORESERVE;

    pub fn file_with(data: &[u8]) -> io::Result<File> {
        let mut file = File::from(memfd_create("lockstep-memory", MemfdFlags::CLOEXEC)?);
        file.write_all(data).map(|()| file)
    }

    /// One write to a huge page would make all of it private.
    pub fn avoid_huge_pages(start: *mut u8, bytes: usize) {
        // SAFETY: This advice changes no contents.
        _ = unsafe { madvise(start.cast(), bytes, Advice::LinuxNoHugepage) };
    }

    pub unsafe fn drop_private_pages(start: *mut u8, bytes: usize) -> io::Result<()> {
        // SAFETY: The caller owns the range.
        Ok(unsafe { madvise(start.cast(), bytes, Advice::LinuxDontNeed) }?)
    }
}

/// Other systems cannot restore a region, so each instance gets new ones.
#[cfg(not(target_os = "linux"))]
mod system {
    use std::fs::File;
    use std::io;

    use rustix::mm::MapFlags;

    pub const NO_RESERVE: MapFlags = MapFlags::empty();

    pub fn file_with(_: &[u8]) -> io::Result<File> {
        Err(io::ErrorKind::Unsupported.into())
    }

    pub fn avoid_huge_pages(_: *mut u8, _: usize) {}

    pub unsafe fn drop_private_pages(_: *mut u8, _: usize) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;

    #[test]
    fn both_methods_restore_data_and_zeros() {
        assert_eq!(Method::best(), Some(Method::Overwrite), "releasing comes first, so it works too");
    }
}
