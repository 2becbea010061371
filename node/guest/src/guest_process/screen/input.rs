//! A viewer's keys and mouse. They wait here while the VM is paused, so that they can migrate with the viewer.

use std::collections::{BTreeSet, VecDeque};

use serde::{Deserialize, Serialize};

use super::keys;
use super::mouse::Mouse;
use super::rfb::Display;

/// The most events that wait. Older ones go to the devices, whose queues may drop them.
const MAX_WAITING: usize = 512;

#[derive(Clone, Copy, Serialize, Deserialize)]
pub(super) enum Event {
    /// A scan code, and whether the key is pressed.
    Key(u16, bool),
    /// The buttons, the pixel, and the size of the picture.
    Mouse(u8, [u16; 2], (u16, u16)),
}

#[derive(Default, Serialize, Deserialize)]
pub(super) struct Input {
    waiting: VecDeque<Event>,
    mouse: Mouse,
    /// The codes of the keys that the viewer has not released.
    pressed: BTreeSet<u16>,
}

impl Input {
    pub(super) fn push(&mut self, event: Event, display: &impl Display) {
        // Of a movement, only the end matters.
        if let Event::Mouse(mask, ..) = event
            && let [.., Event::Mouse(one, ..), Event::Mouse(other, ..)] =
                *self.waiting.make_contiguous()
            && [one, other] == [mask; 2]
        {
            self.waiting.pop_back();
        }
        self.waiting.push_back(event);
        if self.waiting.len() == 1 {
            self.deliver_one(display);
        } else if self.waiting.len() > MAX_WAITING {
            self.send_oldest(display);
        }
    }

    pub(super) fn is_waiting(&self) -> bool {
        !self.waiting.is_empty()
    }

    /// Returns false if the VM is paused.
    pub(super) fn deliver_one(&mut self, display: &impl Display) -> bool {
        display.if_running(|| self.send_oldest(display))
    }

    /// Releases everything for a viewer that has left, because a guest repeats a key until it is released.
    pub(super) fn release(mut self, display: &impl Display) {
        while self.is_waiting() {
            self.send_oldest(display);
        }
        for code in self.pressed {
            display.send_key(&keys::bytes(code, false));
        }
        if let Some(pointer) = self.mouse.release() {
            display.set_pointer(pointer);
        }
    }

    fn send_oldest(&mut self, display: &impl Display) {
        match self.waiting.pop_front() {
            Some(Event::Key(code, is_pressed)) => {
                match is_pressed {
                    true => self.pressed.insert(code),
                    false => self.pressed.remove(&code),
                };
                display.send_key(&keys::bytes(code, is_pressed));
            }
            Some(Event::Mouse(mask, place, size)) => {
                display.set_pointer(self.mouse.point(mask, place, size));
            }
            None => {}
        }
    }
}
