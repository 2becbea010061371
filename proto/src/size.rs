//! Sizes of memory and disks, as users type and read them.

use std::str::FromStr;

/// Sizes with a fraction are rounded down to a multiple of this many bytes, as memory and disks
/// need.
const PART: u64 = 1 << 20;
/// The most digits after the point that count.
const MOST_DIGITS: usize = 9;

/// A number of bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Size(pub u64);

impl FromStr for Size {
    type Err = String;

    /// `2G`, `2Gi`, `2GB` and `2 GiB` are the same: units are powers of 1024, as memory comes.
    fn from_str(text: &str) -> Result<Self, String> {
        let text = text.trim();
        let end = text.find(|c: char| c != '.' && !c.is_ascii_digit());
        let (number, unit) = text.split_at(end.unwrap_or(text.len()));
        let shift = match unit.trim_start().to_ascii_uppercase().as_str() {
            "" | "B" => 0,
            "K" | "KI" | "KB" | "KIB" => 10,
            "M" | "MI" | "MB" | "MIB" => 20,
            "G" | "GI" | "GB" | "GIB" => 30,
            "T" | "TI" | "TB" | "TIB" => 40,
            unit => return Err(format!("unknown unit {unit:?}; use K, M, G or T")),
        };
        let no_size = || format!("invalid size {text:?}; use a value such as 512M, 2G or 1.5G");
        let (whole, part) = match number.split_once('.') {
            Some((whole, part)) if shift > 0 && !part.is_empty() => (whole, part),
            Some(_) => return Err(no_size()),
            None => (number, ""),
        };
        let whole: u64 = whole.parse().map_err(|_| no_size())?;
        let part = &part[..part.len().min(MOST_DIGITS)];
        let parts: u64 = match part {
            "" => 0,
            part => part.parse().map_err(|_| no_size())?,
        };
        let unit = 1_u64 << shift;
        let more = u128::from(parts) * u128::from(unit) / 10_u128.pow(part.len() as u32);
        let more = u64::try_from(more).map_err(|_| no_size())?;
        let more = match unit > PART {
            true => more - more % PART,
            false => more,
        };
        let bytes = whole
            .checked_mul(unit)
            .and_then(|bytes| bytes.checked_add(more));
        bytes
            .map(Self)
            .ok_or_else(|| format!("{text:?} is too large; use at most 1T"))
    }
}

/// Bytes in the largest unit that leaves at least one of it.
pub fn bytes(count: u64) -> String {
    let mut unit = "B";
    let mut value = count as f64;
    for next in ["KiB", "MiB", "GiB", "TiB"] {
        if value < 1024.0 {
            break;
        }
        (unit, value) = (next, value / 1024.0);
    }
    match value.fract() == 0.0 {
        true => format!("{value} {unit}"),
        false => format!("{value:.1} {unit}"),
    }
}
