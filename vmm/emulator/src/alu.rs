//! Arithmetic with flags, done by the host's own instructions.
//!
//! Host and guest are both x86-64, so the host's instruction computes the result and all status
//! flags at once, and LAHF and SETO fetch the flags with two more instructions. So no flag is
//! computed lazily, and none can differ.

use std::arch::asm;

use super::mmu::Int;

/// An instruction with two operands.
pub(super) trait Binary {
    fn run<T: Int>(a: T, b: T, flags: &mut u64) -> T;
}

macro_rules! binary {
    ($name:ident, $text:literal, $carry:literal, $flags:ident) => {
        pub(super) struct $name;
        impl Binary for $name {
            #[inline(always)]
            fn run<T: Int>(a: T, b: T, flags: &mut u64) -> T {
                let (mut a, b) = (a.wide(), b.wide());
                // SAFETY: the code only uses registers.
                unsafe {
                    match T::BYTES {
                        1 => binary!(@ $flags, $carry, concat!($text, " {a:l}, {b:l}"), a, b, flags),
                        2 => binary!(@ $flags, $carry, concat!($text, " {a:x}, {b:x}"), a, b, flags),
                        4 => binary!(@ $flags, $carry, concat!($text, " {a:e}, {b:e}"), a, b, flags),
                        _ => binary!(@ $flags, $carry, concat!($text, " {a}, {b}"), a, b, flags),
                    }
                }
                T::cut(a)
            }
        }
    };
    (@ fresh, $carry:literal, $text:expr, $a:ident, $b:ident, $flags:ident) => {
        asm!($text, "lahf", "seto al", a = inout(reg) $a, b = in(reg) $b, out("rax") *$flags,
             options(pure, nomem, nostack))
    };
    (@ chained, $carry:literal, $text:expr, $a:ident, $b:ident, $flags:ident) => {
        asm!($carry, $text, "lahf", "seto al", a = inout(reg) $a, b = in(reg) $b, inout("rax") *$flags,
             options(pure, nomem, nostack))
    };
}

binary!(Add, "add", "", fresh);
binary!(Or, "or", "", fresh);
binary!(Adc, "adc", "bt eax, 8", chained);
binary!(Sbb, "sbb", "bt eax, 8", chained);
binary!(And, "and", "", fresh);
binary!(Sub, "sub", "", fresh);
binary!(Xor, "xor", "", fresh);
binary!(Cmp, "cmp", "", fresh);
binary!(Test, "test", "", fresh);

/// An instruction with one operand. INC and DEC keep the carry flag.
pub(super) trait Unary {
    fn run<T: Int>(a: T, flags: &mut u64) -> T;
}

macro_rules! unary {
    ($name:ident, $text:literal) => {
        pub(super) struct $name;
        impl Unary for $name {
            #[inline(always)]
            fn run<T: Int>(a: T, flags: &mut u64) -> T {
                let mut a = a.wide();
                // SAFETY: the code only uses registers.
                unsafe {
                    match T::BYTES {
                        1 => unary!(@ concat!($text, " {a:l}"), a, flags),
                        2 => unary!(@ concat!($text, " {a:x}"), a, flags),
                        4 => unary!(@ concat!($text, " {a:e}"), a, flags),
                        _ => unary!(@ concat!($text, " {a}"), a, flags),
                    }
                }
                T::cut(a)
            }
        }
    };
    (@ $text:expr, $a:ident, $flags:ident) => {
        asm!("bt eax, 8", $text, "lahf", "seto al", a = inout(reg) $a, inout("rax") *$flags,
             options(pure, nomem, nostack))
    };
}

unary!(Inc, "inc");
unary!(Dec, "dec");
unary!(Neg, "neg");

/// A shift or a rotation. A count of zero changes no flag.
pub(super) trait Shift {
    fn run<T: Int>(a: T, count: u8, flags: &mut u64) -> T;
}

macro_rules! shift {
    ($name:ident, $text:literal) => {
        pub(super) struct $name;
        impl Shift for $name {
            #[inline(always)]
            fn run<T: Int>(a: T, count: u8, flags: &mut u64) -> T {
                if count & if T::BYTES == 8 { 63 } else { 31 } == 0 {
                    return a;
                }
                let mut a = a.wide();
                // SAFETY: the code only uses registers.
                unsafe {
                    match T::BYTES {
                        1 => shift!(@ concat!($text, " {a:l}, cl"), a, count, flags),
                        2 => shift!(@ concat!($text, " {a:x}, cl"), a, count, flags),
                        4 => shift!(@ concat!($text, " {a:e}, cl"), a, count, flags),
                        _ => shift!(@ concat!($text, " {a}, cl"), a, count, flags),
                    }
                }
                T::cut(a)
            }
        }
    };
    (@ $text:expr, $a:ident, $count:ident, $flags:ident) => {
        asm!("cmp al, -127", "sahf", $text, "lahf", "seto al", a = inout(reg) $a, in("cl") $count, inout("rax") *$flags,
             options(pure, nomem, nostack))
    };
}

shift!(Shl, "shl");
shift!(Shr, "shr");
shift!(Sar, "sar");
shift!(Rol, "rol");
shift!(Ror, "ror");
shift!(Rcl, "rcl");
shift!(Rcr, "rcr");

macro_rules! double_shift {
    ($name:ident, $text:literal) => {
        /// Shifts `a` and fills it with bits of `b`.
        #[inline(always)]
        pub(super) fn $name<T: Int>(a: T, b: T, count: u8, flags: &mut u64) -> T {
            if count & if T::BYTES == 8 { 63 } else { 31 } == 0 {
                return a;
            }
            let (mut a, b) = (a.wide(), b.wide());
            // SAFETY: the code only uses registers.
            unsafe {
                match T::BYTES {
                    2 => double_shift!(@ concat!($text, " {a:x}, {b:x}, cl"), a, b, count, flags),
                    4 => double_shift!(@ concat!($text, " {a:e}, {b:e}, cl"), a, b, count, flags),
                    _ => double_shift!(@ concat!($text, " {a}, {b}, cl"), a, b, count, flags),
                }
            }
            T::cut(a)
        }
    };
    (@ $text:expr, $a:ident, $b:ident, $count:ident, $flags:ident) => {
        asm!($text, "lahf", "seto al", a = inout(reg) $a, b = in(reg) $b, in("cl") $count, out("rax") *$flags,
             options(pure, nomem, nostack))
    };
}

double_shift!(shld, "shld");
double_shift!(shrd, "shrd");

/// IMUL with a result as wide as its operands.
#[inline(always)]
pub(super) fn imul<T: Int>(a: T, b: T, flags: &mut u64) -> T {
    let (mut a, b) = (a.wide(), b.wide());
    // SAFETY: the code only uses registers.
    unsafe {
        match T::BYTES {
            2 => {
                asm!("imul {a:x}, {b:x}", "lahf", "seto al", a = inout(reg) a, b = in(reg) b, out("rax") *flags,
                      options(pure, nomem, nostack));
            }
            4 => {
                asm!("imul {a:e}, {b:e}", "lahf", "seto al", a = inout(reg) a, b = in(reg) b, out("rax") *flags,
                      options(pure, nomem, nostack));
            }
            _ => {
                asm!("imul {a}, {b}", "lahf", "seto al", a = inout(reg) a, b = in(reg) b, out("rax") *flags,
                      options(pure, nomem, nostack));
            }
        }
    }
    T::cut(a)
}

/// LOCK CMPXCHG: writes `new` to `at` if the value there is `old`, at any alignment; returns whether
/// it was.
///
/// # Safety
/// `at` must be valid for reads and writes.
#[inline(always)]
pub(super) unsafe fn swap_if<T: Int>(at: *mut T, old: T, new: T) -> bool {
    let (old, new, same): (u64, u64, u8) = (old.wide(), new.wide(), 0);
    let mut same = same;
    // SAFETY: the caller guarantees it.
    unsafe {
        match T::BYTES {
            1 => {
                asm!("lock cmpxchg byte ptr [{at}], {new:l}", "sete {same}", at = in(reg) at, new = in(reg) new,
                      same = inout(reg_byte) same, inout("rax") old => _, options(nostack));
            }
            2 => {
                asm!("lock cmpxchg word ptr [{at}], {new:x}", "sete {same}", at = in(reg) at, new = in(reg) new,
                      same = inout(reg_byte) same, inout("rax") old => _, options(nostack));
            }
            4 => {
                asm!("lock cmpxchg dword ptr [{at}], {new:e}", "sete {same}", at = in(reg) at, new = in(reg) new,
                      same = inout(reg_byte) same, inout("rax") old => _, options(nostack));
            }
            _ => {
                asm!("lock cmpxchg qword ptr [{at}], {new}", "sete {same}", at = in(reg) at, new = in(reg) new,
                      same = inout(reg_byte) same, inout("rax") old => _, options(nostack));
            }
        }
    }
    same != 0
}

/// LOCK CMPXCHG16B on aligned memory; returns the previous value.
///
/// # Safety
/// `at` must be valid for reads and writes, and aligned to 16 bytes.
pub(super) unsafe fn swap_pair(at: *mut u128, old: u128, new: u128) -> u128 {
    let (mut low, mut high) = (old as u64, (old >> 64) as u64);
    // SAFETY: the caller guarantees it. The compiler reserves RBX, so it is saved and restored.
    unsafe {
        asm!("xchg {b}, rbx", "lock cmpxchg16b [{at}]", "mov rbx, {b}", b = inout(reg) new as u64 => _, at = in(reg) at,
             in("rcx") (new >> 64) as u64, inout("rax") low, inout("rdx") high, options(nostack));
    }
    u128::from(low) | u128::from(high) << 64
}
