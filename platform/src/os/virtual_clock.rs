//! A virtual clock for one thread, so that the simulator can run code that reads the time through
//! `std` or tokio.
//!
//! A test binary calls [`override_clock_gettime!`](crate::override_clock_gettime) once. The linker
//! then binds the standard library's calls of `clock_gettime(2)` to [`clock_gettime`].
//!
//! Invariants:
//! - No released binary calls the macro.
//! - A thread without a [`VirtualClock`] reads the kernel's clocks.
#![expect(unsafe_code, reason = "replaces a function of the C library")]

use std::cell::Cell;
use std::ffi::{c_int, c_void};
use std::marker::PhantomData;
use std::time::{Duration, SystemTime};

use super::clock::Time;

const NS_PER_SECOND: i64 = 1_000_000_000;
/// The monotonic clock at time zero. It leaves room to subtract from an `Instant`.
const MONOTONIC_START_SECONDS: i64 = 100_000_000;
/// The wall clock at time zero.
const WALL_START_SECONDS: i64 = 1_800_000_000;

thread_local! {
    /// Nanoseconds since time zero, and the error of the wall clock in seconds.
    static NOW: Cell<Option<(i64, i64)>> = const { Cell::new(None) };
}

/// Controls the clocks of the current thread until it is dropped.
#[derive(Debug)]
pub struct VirtualClock(PhantomData<*const ()>);

impl VirtualClock {
    /// Stops this thread's clocks at time zero. `None`: the binary has not called the macro.
    pub fn start() -> Option<Self> {
        NOW.set(Some((0, 0)));
        let clock = Self(PhantomData);
        let start = SystemTime::UNIX_EPOCH + Duration::from_secs(WALL_START_SECONDS.unsigned_abs());
        (SystemTime::now() == start).then_some(clock)
    }

    /// Moves the clocks to `now`, which must not be earlier than before.
    pub fn set(&self, now: Time) {
        let now = i64::try_from(now.0).unwrap_or(i64::MAX);
        NOW.set(NOW.get().map(|(_, error)| (now, error)));
    }

    /// Puts the wall clock ahead of the true time, or behind it.
    pub fn set_wall_error(&self, seconds: i64) {
        NOW.set(NOW.get().map(|(now, _)| (now, seconds)));
    }
}

impl Drop for VirtualClock {
    fn drop(&mut self) {
        NOW.set(None);
    }
}

/// `clock_gettime(2)` with this thread's virtual time, if it has one.
///
/// # Safety
/// `out` must be valid for the write of a `timespec`.
#[doc(hidden)]
pub unsafe fn clock_gettime(clock: c_int, out: *mut c_void) -> c_int {
    let (now, start) = match (NOW.get(), clock) {
        (Some((now, error)), libc::CLOCK_REALTIME) => (now, WALL_START_SECONDS + error),
        (Some((now, _)), libc::CLOCK_MONOTONIC | libc::CLOCK_BOOTTIME) => {
            (now, MONOTONIC_START_SECONDS)
        }
        // SAFETY: the kernel writes one `timespec` to `out`, which the caller provides.
        _ => return unsafe { libc::syscall(libc::SYS_clock_gettime, clock, out) } as c_int,
    };
    let time = libc::timespec {
        tv_sec: start + now / NS_PER_SECOND,
        tv_nsec: now % NS_PER_SECOND,
    };
    // SAFETY: the caller provides a `timespec` at `out`.
    unsafe { out.cast::<libc::timespec>().write(time) };
    0
}

/// Lets the threads of this binary have a [`VirtualClock`].
#[doc(hidden)]
#[macro_export]
macro_rules! override_clock_gettime {
    () => {
        #[unsafe(no_mangle)]
        unsafe extern "C" fn clock_gettime(
            clock: ::std::ffi::c_int,
            out: *mut ::std::ffi::c_void,
        ) -> ::std::ffi::c_int {
            // SAFETY: the callers of the C function make the same promise.
            unsafe { $crate::os::virtual_clock::clock_gettime(clock, out) }
        }
    };
}
