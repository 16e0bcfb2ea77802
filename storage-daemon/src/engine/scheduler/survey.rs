//! The periodic survey of the active flows, which sets the weights of the classes.

use ashlar_platform::clock::Time;
use ashlar_proto::weight::Weight;

use super::flow::{Class, Flow, Owner};

/// A volume's weight is multiplied by this, so that classes can take percentages of it.
pub(super) const WEIGHT_SCALE: u64 = 100;

/// Who uses the disk.
#[derive(Clone, Copy, Default, Debug)]
pub(super) struct Survey {
    /// Active flows other than write-back, which only continues their work.
    pub rivals: u32,
    /// Whether one of them is heavy.
    pub has_heavy_rival: bool,
    /// The highest weight of a light volume; 0 if none is active.
    pub light_weight: u64,
    /// Whether a light volume waits for syncs.
    pub commits: bool,
    /// The total weight of the flows that are not light.
    pub heavy_weight: u64,
    /// The total weight of the volumes.
    pub volume_weight: u64,
}

impl Survey {
    /// Surveys the flows at the indices in `active`. The classes are at their own numbers.
    pub fn take<T>(now: Time, flows: &mut [Flow<T>], active: &[u32], is_urgent: bool) -> Self {
        let mut survey = Self::default();
        let (mut heavy_volumes, mut light_max) = (0, 0);
        for &index in active {
            let flow = &mut flows[index as usize];
            let is_light = flow.is_light(now);
            flow.surveyed = Some(is_light);
            let is_rival = flow.owner != Owner::Class(Class::WriteBack);
            survey.rivals += u32::from(is_rival);
            survey.has_heavy_rival |= is_rival && !is_light;
            survey.volume_weight += if flow.is_volume() { flow.weight } else { 0 };
            if is_light {
                light_max = flow.weight.max(light_max);
                survey.commits |= now < flow.commits_until;
            } else if flow.is_volume() {
                heavy_volumes += flow.weight;
            }
        }
        let volumes = match heavy_volumes.max(light_max) {
            0 => u64::from(Weight::DEFAULT.get()) * WEIGHT_SCALE,
            weight => weight,
        };
        let mut others = heavy_volumes;
        for class in Class::ALL.into_iter().filter(|c| *c != Class::LastCopy) {
            let flow = &mut flows[class as usize];
            flow.weight = match class {
                Class::WriteBack if is_urgent => 2 * volumes,
                Class::WriteBack => heavy_volumes.max(volumes * class.percent() / 100),
                _ => volumes * class.percent() / 100,
            };
            others += flow.surveyed.map_or(0, |_| flow.weight);
        }
        flows[Class::LastCopy as usize].weight = others.max(light_max).max(1) * 3 / 2;

        let all = active.iter().map(|index| &flows[*index as usize]);
        let heavy = all.filter(|flow| flow.surveyed == Some(false));
        survey.heavy_weight = heavy.map(|flow| flow.weight).sum();
        let write_back = &flows[Class::WriteBack as usize];
        if heavy_volumes > 0 && write_back.surveyed.is_some() && !is_urgent {
            // It is a part of their work, and not another party.
            survey.heavy_weight -= write_back.weight;
        }
        survey.light_weight = light_max;
        survey
    }

    #[inline]
    pub fn has_light(&self) -> bool {
        self.light_weight > 0
    }
}
