//! Hostname, core count and memory size of the host, used as defaults for settings.

use std::path::{Path, PathBuf};

use super::{read_kernel_file, sys};

/// Highest value of the setting `cores`.
pub(crate) const MAX_CORES: u32 = 1_024;
/// Memory size assumed if it cannot be determined.
const ASSUMED_MEMORY_BYTES: u64 = 8 << 30;

/// Returns the hostname, or `node-1` if it is unavailable.
pub fn hostname() -> String {
    let name = sys::hostname().unwrap_or_default();
    match name.trim() {
        "" => "node-1".to_owned(),
        name => name.to_owned(),
    }
}

/// Returns the number of cores available to this process, at most [`MAX_CORES`].
pub(crate) fn cores() -> u32 {
    std::thread::available_parallelism().map_or(1, |n| n.get().min(MAX_CORES as usize) as u32)
}

/// Returns the memory available to this process in bytes: the lower of physical memory and any
/// cgroup limit. That includes `memory.high`, above which the kernel throttles the process.
pub fn memory_bytes() -> u64 {
    memory_bytes_with(read_kernel_file)
}

/// Implements [`memory_bytes`] on top of `read`, which returns an empty string for a missing file.
fn memory_bytes_with(read: impl Fn(&Path) -> String) -> u64 {
    let meminfo = read(Path::new("/proc/meminfo"));
    let groups = read(Path::new("/proc/self/cgroup"));
    // A container may show its limit in `meminfo`, so that file takes precedence.
    let total_kib = meminfo.lines().find_map(|line| {
        line.strip_prefix("MemTotal:")?
            .strip_suffix("kB")?
            .trim()
            .parse::<u64>()
            .ok()
    });
    let total = total_kib
        .map(|kib| kib << 10)
        .or_else(sys::physical_memory_bytes)
        .unwrap_or(ASSUMED_MEMORY_BYTES);

    let limits = groups
        .lines()
        .flat_map(cgroup_limit_files)
        .filter_map(|file| read(&file).trim().parse().ok());
    limits.fold(total, u64::min)
}

/// Returns the memory limit files of the cgroup in a `/proc/self/cgroup` line and of its ancestors.
/// See cgroups(7).
fn cgroup_limit_files(line: &str) -> Vec<PathBuf> {
    let (root, files, group): (&str, &[&str], &str) =
        match line.splitn(3, ':').collect::<Vec<_>>()[..] {
            [_, "", group] => ("/sys/fs/cgroup", &["memory.max", "memory.high"], group),
            [_, "memory", group] => ("/sys/fs/cgroup/memory", &["memory.limit_in_bytes"], group),
            _ => return Vec::new(),
        };
    Path::new(group.trim_start_matches('/'))
        .ancestors()
        .flat_map(|group| {
            files
                .iter()
                .map(move |file| Path::new(root).join(group).join(file))
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_is_minimum_of_physical_memory_and_cgroup_limits() {
        let memory_with = |files: &[(&str, &str)]| {
            let files = [
                files,
                &[("/proc/meminfo", "MemTotal:       1000 kB\nMemFree:  5 kB\n")],
            ]
            .concat();
            memory_bytes_with(|path| {
                files
                    .iter()
                    .find(|(name, _)| path == Path::new(name))
                    .map_or("", |(_, text)| text)
                    .to_owned()
            })
        };

        let service = ("/proc/self/cgroup", "0::/system.slice/alluvium.service\n");
        let no_limit = (
            "/sys/fs/cgroup/system.slice/alluvium.service/memory.max",
            "max\n",
        );
        assert_eq!(memory_with(&[service, no_limit]), 1_024_000);
        assert_eq!(
            memory_with(&[
                service,
                no_limit,
                ("/sys/fs/cgroup/system.slice/memory.max", "700\n")
            ]),
            700
        );
        assert_eq!(
            memory_with(&[
                ("/proc/self/cgroup", "0::/\n"),
                ("/sys/fs/cgroup/memory.max", "600\n")
            ]),
            600
        );

        let max = ("/sys/fs/cgroup/system.slice/memory.max", "700\n");
        for (high, expected) in [("300\n", 300), ("900\n", 700), ("max\n", 700)] {
            let high = (
                "/sys/fs/cgroup/system.slice/alluvium.service/memory.high",
                high,
            );
            assert_eq!(memory_with(&[service, max, high]), expected);
        }

        let cgroup_v1 = (
            "/proc/self/cgroup",
            "5:cpu,cpuacct:/docker/1f\n4:memory:/docker/1f\n",
        );
        assert_eq!(
            memory_with(&[
                cgroup_v1,
                ("/sys/fs/cgroup/memory/memory.limit_in_bytes", "500\n")
            ]),
            500
        );
        assert_eq!(
            memory_with(&[
                cgroup_v1,
                (
                    "/sys/fs/cgroup/memory/memory.limit_in_bytes",
                    "9223372036854771712\n"
                )
            ]),
            1_024_000
        );
    }

    #[test]
    fn memory_without_procfs_is_the_physical_memory() {
        let physical = sys::physical_memory_bytes().unwrap();
        assert_eq!(memory_bytes_with(|_| String::new()), physical);
        assert!(physical >= 64 << 20, "{physical}");
    }
}
