//! Predicts how much vCPUs wait for a CPU.

use std::ops::{Add, Sub};

/// A set of vCPUs, each of which is runnable for a part of the time, independently of the others.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(super) struct Runnable {
    /// The average number that are runnable.
    pub(super) mean: f64,
    pub(super) variance: f64,
    pub(super) vcpus: f64,
}

impl Runnable {
    /// A VM that demands `cpus`.
    pub(super) fn of(vcpus: u32, cpus: f64) -> Self {
        let vcpus = f64::from(vcpus.max(1));
        let mean = cpus.clamp(0.0, vcpus);
        Self {
            mean,
            variance: mean * (1.0 - mean / vcpus),
            vcpus,
        }
    }

    /// The average number that wait on a node with `cpus`. It rises before the node is fully used, because vCPUs are
    /// sometimes runnable at the same time.
    pub(super) fn waiting(self, cpus: f64) -> f64 {
        if self.vcpus <= cpus {
            return 0.0;
        }
        let excess = self.mean - cpus;
        // The softplus function with this scale is within 2% of a standard deviation of the normal distribution's excess.
        let scale = (0.57 * self.variance.max(0.0).sqrt()).max(1e-6);
        let expected = excess.max(0.0) + scale * (-excess.abs() / scale).exp().ln_1p();
        // The worst case is that all vCPUs are runnable at the same time.
        expected.min((self.vcpus - cpus) * self.mean.max(0.0) / self.vcpus)
    }
}

impl Add for Runnable {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self {
            mean: self.mean + other.mean,
            variance: self.variance + other.variance,
            vcpus: self.vcpus + other.vcpus,
        }
    }
}

impl Sub for Runnable {
    type Output = Self;

    fn sub(self, other: Self) -> Self {
        Self {
            mean: self.mean - other.mean,
            variance: self.variance - other.variance,
            vcpus: self.vcpus - other.vcpus,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_prediction_is_close_to_the_binomial_distribution() {
        assert!((Runnable::of(3, 3.0).waiting(1.0) - 2.0).abs() < 1e-5);
        assert!(Runnable::of(4, 2.0).waiting(4.0).abs() < f64::EPSILON);
        for (busy, cpus) in [(0.2_f64, 16), (0.25, 16), (0.3, 16), (0.5, 16)] {
            let (mut chance, mut exact) = ((1.0 - busy).powi(64), 0.0);
            for runnable in 1..=64 {
                chance *= f64::from(65 - runnable) / f64::from(runnable) * busy / (1.0 - busy);
                exact += chance * f64::from((runnable - cpus).max(0));
            }
            let predicted = Runnable::of(64, 64.0 * busy).waiting(cpus.into());
            assert!(
                (predicted - exact).abs() < 0.1,
                "{busy}: {predicted}, {exact}"
            );
        }
    }
}
