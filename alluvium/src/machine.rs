//! What this machine is called and what it has: the defaults of some settings.

use std::path::{Path, PathBuf};

/// The memory of a machine that does not tell its own.
const ASSUMED_MEMORY_BYTES: u64 = 8 << 30;

/// What the machine is called.
pub(crate) fn name() -> String {
    let name = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
    match name.trim() {
        "" => "node-1".to_owned(),
        name => name.to_owned(),
    }
}

/// The cores that this process may use.
pub(crate) fn cores() -> u32 {
    std::thread::available_parallelism().map_or(1, |n| n.get().min(1024) as u32)
}

/// The memory that this process may use: the machine's, or less where a container or a service manager says so.
pub(crate) fn memory_bytes() -> u64 {
    memory_by(|path| std::fs::read_to_string(path).unwrap_or_default())
}

/// The same, by what `read` finds in the kernel's files: nothing in one that is not there.
fn memory_by(read: impl Fn(&Path) -> String) -> u64 {
    let (meminfo, groups) = (read(Path::new("/proc/meminfo")), read(Path::new("/proc/self/cgroup")));
    let total = meminfo.lines().find_map(|line| line.strip_prefix("MemTotal:")?.strip_suffix("kB")?.trim().parse::<u64>().ok());
    let limits = groups.lines().flat_map(limit_files).filter_map(|file| read(&file).trim().parse().ok());
    limits.fold(total.map_or(ASSUMED_MEMORY_BYTES, |kib| kib << 10), u64::min)
}

/// Where the limits of the group that a line of `/proc/self/cgroup` names are told, and those of the groups above it (cgroups(7)).
fn limit_files(line: &str) -> Vec<PathBuf> {
    let (root, file, group) = match line.splitn(3, ':').collect::<Vec<_>>()[..] {
        [_, "", group] => ("/sys/fs/cgroup", "memory.max", group),
        [_, "memory", group] => ("/sys/fs/cgroup/memory", "memory.limit_in_bytes", group),
        _ => return Vec::new(),
    };
    Path::new(group.trim_start_matches('/')).ancestors().map(|group| Path::new(root).join(group).join(file)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_least_of_the_machines_memory_and_all_limits_counts() {
        let with = |files: &[(&str, &str)]| {
            let files = [files, &[("/proc/meminfo", "MemTotal:       1000 kB\nMemFree:  5 kB\n")]].concat();
            memory_by(|path| files.iter().find(|(name, _)| path == Path::new(name)).map_or("", |(_, text)| text).to_owned())
        };
        let service = ("/proc/self/cgroup", "0::/system.slice/alluvium.service\n");
        let no_limit = ("/sys/fs/cgroup/system.slice/alluvium.service/memory.max", "max\n");
        assert_eq!(with(&[service, no_limit]), 1_024_000);
        assert_eq!(with(&[service, no_limit, ("/sys/fs/cgroup/system.slice/memory.max", "700\n")]), 700);
        assert_eq!(with(&[("/proc/self/cgroup", "0::/\n"), ("/sys/fs/cgroup/memory.max", "600\n")]), 600);
        let old = ("/proc/self/cgroup", "5:cpu,cpuacct:/docker/1f\n4:memory:/docker/1f\n");
        assert_eq!(with(&[old, ("/sys/fs/cgroup/memory/memory.limit_in_bytes", "500\n")]), 500);
        assert_eq!(with(&[old, ("/sys/fs/cgroup/memory/memory.limit_in_bytes", "9223372036854771712\n")]), 1_024_000);
        assert_eq!(memory_by(|_| String::new()), ASSUMED_MEMORY_BYTES);
    }
}
