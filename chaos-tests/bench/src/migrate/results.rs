//! Measurements of several VMMs and settings, and rows that compare Godwit with the best setting of each baseline.

use super::super::{Aim, Bench, Row, Samples};
use super::best;
use super::qemu::Tuning;
use super::trip::Mover;

/// Godwit, then each available baseline: QEMU with `tunings`, and Cloud Hypervisor with these numbers of TLS `connections`.
pub(super) fn movers<'a>(
    bench: &'a Bench,
    tunings: &[Tuning],
    connections: &[u8],
) -> Vec<Mover<'a>> {
    let mut movers = vec![Mover::Godwit];
    if let Some(peer) = &bench.peer {
        movers.extend(tunings.iter().map(|&tuning| Mover::Qemu(peer, tuning)));
    }
    if let Some(binary) = &bench.cloud_hypervisor {
        movers.extend(
            connections
                .iter()
                .map(|&count| Mover::CloudHypervisor(binary, count)),
        );
    }
    movers
}

/// One quantity, by VMM and setting.
#[derive(Default)]
pub(super) struct Results {
    pub(super) godwit: Samples,
    /// Of QEMU and of Cloud Hypervisor.
    baselines: [Vec<(String, Samples)>; 2],
    larger_is_better: bool,
}

impl Results {
    /// For a quantity of which more is better. By default, less is.
    pub(super) fn of_speed() -> Self {
        Self {
            larger_is_better: true,
            ..Self::default()
        }
    }

    pub(super) fn push(&mut self, mover: Mover<'_>, value: f64) {
        match mover {
            Mover::Godwit => self.godwit.push(value),
            Mover::Qemu(..) | Mover::Earlier(_) => self.push_baseline(0, mover.name(), value),
            Mover::CloudHypervisor(..) => self.push_baseline(1, mover.name(), value),
        }
    }

    fn push_baseline(&mut self, baseline: usize, name: String, value: f64) {
        let settings = &mut self.baselines[baseline];
        let known = settings.iter().position(|(known, _)| *known == name);
        let index = known.unwrap_or_else(|| {
            settings.push((name, Samples::new()));
            settings.len() - 1
        });
        settings[index].1.push(value);
    }

    /// A row for each measured baseline, or one of Godwit alone. `aims` are against QEMU and against Cloud Hypervisor.
    pub(super) fn rows(&self, what: &str, unit: &'static str, aims: [Aim; 2]) -> Vec<Row> {
        let mut rows = Vec::new();
        for (settings, aim) in self.baselines.iter().zip(aims) {
            if let Some((name, samples)) = best(settings, self.larger_is_better) {
                let row = Row::new(what, unit, &self.godwit, aim).beside(name, samples);
                let others = settings.iter().filter(|(other, _)| other != name);
                rows.push(others.fold(row, |row, (name, samples)| {
                    row.note(format!(
                        "{name}: {:.2} {unit}",
                        samples.median().unwrap_or(0.0)
                    ))
                }));
            }
        }
        if rows.is_empty() {
            rows.push(Row::new(what, unit, &self.godwit, aims[0]));
        }
        rows
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_baseline_is_represented_by_its_best_setting_and_has_its_own_aim() {
        let aims = [Aim::AtLeastOfPeer(2.0), Aim::AtLeastOfPeer(1.2)];
        let mut speeds = Results::of_speed();
        speeds.push(Mover::Godwit, 6.0);
        assert_eq!(speeds.rows("speed", "MB/s", aims)[0].met, None);
        for (name, value) in [("slow", 1.0), ("fast", 3.0), ("fast", 5.0)] {
            speeds.push_baseline(1, name.into(), value);
        }
        let rows = speeds.rows("speed", "MB/s", aims);
        assert_eq!(rows.len(), 1);
        assert_eq!((rows[0].ratio, rows[0].met), (Some(1.5), Some(true)));
        assert_eq!(rows[0].note, "slow: 1.00 MB/s");
    }
}
