//! The mouse of a viewer (RFC 6143, 7.5.5), whose places are pixels and whose wheel is a pair of buttons.

use godwit_vmm::guest::Pointer;
use serde::{Deserialize, Serialize};

/// The greatest position of a pointer.
const FAR: u32 = 32767;
/// The left, the middle and the right button, and the two directions of the wheel.
const BUTTONS: u8 = 0b111;
const WHEEL_AWAY: u8 = 1 << 3;
const WHEEL_BACK: u8 = 1 << 4;

/// What a viewer's mouse did last.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct Mouse {
    mask: u8,
    x: u16,
    y: u16,
}

impl Mouse {
    /// The guest's pointer when the mouse is at a pixel of a picture of this size, with the buttons of `mask` pressed.
    pub(super) fn point(&mut self, mask: u8, [x, y]: [u16; 2], size: (u16, u16)) -> Pointer {
        let pressed = mask & !self.mask;
        let notch = |direction| i16::from(pressed & direction != 0);
        self.mask = mask;
        (self.x, self.y) = (position(x, size.0), position(y, size.1));
        Pointer {
            x: self.x,
            y: self.y,
            buttons: mask & BUTTONS,
            wheel: notch(WHEEL_AWAY) - notch(WHEEL_BACK),
        }
    }

    /// The pointer without buttons, if any are pressed.
    pub(super) fn release(&self) -> Option<Pointer> {
        (self.mask & BUTTONS != 0).then_some(Pointer {
            buttons: 0,
            wheel: 0,
            x: self.x,
            y: self.y,
        })
    }
}

/// The position of a pixel among `count`. Rounded up, so that a guest finds the same pixel whether it divides the range by the
/// number of pixels or by the number of steps between them.
fn position(pixel: u16, count: u16) -> u16 {
    let last = u32::from(count).saturating_sub(1);
    let pixel = u32::from(pixel).min(last);
    (pixel * FAR).div_ceil(last.max(1)) as u16
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn guests_find_the_pixel_under_the_mouse() {
        for count in [1u16, 2, 3, 640, 800, 1023, 1024, 1366, 2560, 4096, 16384] {
            for pixel in 0..count {
                let found = u32::from(position(pixel, count));
                let (pixel, count) = (u32::from(pixel), u32::from(count));
                assert_eq!(found * count / (FAR + 1), pixel, "of {count}");
                assert_eq!(found * (count - 1) / FAR, pixel, "of {count}");
            }
        }
        assert_eq!(position(900, 800), 32767, "outside the picture");
        assert_eq!(position(5, 0), 0);
    }

    #[test]
    fn the_wheel_turns_once_for_each_press_of_its_buttons() {
        let mut mouse = Mouse::default();
        let masks = [0b1000, 0b1000, 0, 0b1_0001, 0b0001, 0];
        let pointers = masks.map(|mask| mouse.point(mask, [0, 0], (8, 8)));
        assert_eq!(pointers.map(|pointer| pointer.wheel), [1, 0, 0, -1, 0, 0]);
        assert_eq!(pointers.map(|pointer| pointer.buttons), [0, 0, 0, 1, 1, 0]);
        assert_eq!(mouse.release(), None);
    }
}
