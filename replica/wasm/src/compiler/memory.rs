//! Reads from Linux how much memory a process uses, and how much more it could use.

use std::fs;
use std::path::Path;

use lockstep_machine::STACK_BYTES;
use rustix::process::{Resource, getrlimit};

/// A pod without a memory limit plans with one of this many equal parts of its node's memory.
const NODE_SHARES: u64 = 4;
/// Stacks beyond the first may take a quarter of a `ulimit`.
const ULIMIT_PER_STACK_BYTE: u64 = 4;
/// The stacks of a replica's ordinary threads, roughly. A `ulimit` counts them although they are hardly used.
const ORDINARY_STACKS_BYTES: u64 = 48 << 20;

/// The names that a version of cgroups uses.
struct Hierarchy {
    mount: &'static str,
    /// The controller in `/proc/self/cgroup`, which is empty in version 2.
    controller: &'static str,
    limit: &'static str,
    /// The limit above which the kernel throttles the processes, which systemd calls `MemoryHigh`.
    soft_limit: Option<&'static str>,
    usage: &'static str,
    /// The statistics of the page cache, which the kernel reclaims before it kills anything.
    cache: [&'static str; 2],
}

const HIERARCHIES: [Hierarchy; 2] = [
    Hierarchy {
        mount: "sys/fs/cgroup",
        controller: "",
        limit: "memory.max",
        soft_limit: Some("memory.high"),
        usage: "memory.current",
        cache: ["active_file", "inactive_file"],
    },
    Hierarchy {
        mount: "sys/fs/cgroup/memory",
        controller: "memory",
        limit: "memory.limit_in_bytes",
        soft_limit: None,
        usage: "memory.usage_in_bytes",
        cache: ["total_active_file", "total_inactive_file"],
    },
];

/// Returns a size from `/proc/PID/status` in bytes.
pub(super) fn of_process(pid: u32, name: &str) -> Option<u64> {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    let kibibytes = field(&status, name)?;
    Some(kibibytes << 10)
}

/// Returns the bytes that are left in the machine or in the fullest cgroup of this process, if they are known.
pub(super) fn available() -> Option<u64> {
    available_under(Path::new("/"))
}

/// Returns the memory that this process may use: the least of its cgroups' limits, its resource limits and the
/// machine's memory. Returns `None` if none of them is known.
pub fn memory_limit() -> Option<u64> {
    address_space().chain(process_limit_under(Path::new("/"), is_in_pod())).min()
}

/// Returns the part of that limit with which the process should plan its buffers and caches.
pub fn planned_memory() -> Option<u64> {
    address_space().chain(share_under(Path::new("/"), is_in_pod())).min()
}

/// Returns the part of the planned memory which the process can fill with data. A `ulimit` also counts the pages that
/// were never touched: those of the allocator, of ordinary threads, and of `stacks` threads that run a user's code.
pub fn usable_memory(stacks: usize) -> Option<u64> {
    let usable = |limit: u64| without_ordinary_stacks(limit).saturating_sub((stacks * STACK_BYTES) as u64) / 4 * 3;
    address_space().map(usable).chain(share_under(Path::new("/"), is_in_pod())).min()
}

/// Returns the number of threads for a user's code whose stacks fit into a `ulimit`, if there is one.
pub fn stacks_max() -> Option<usize> {
    let limit = address_space().min()?;
    Some(((limit / ULIMIT_PER_STACK_BYTE) as usize / STACK_BYTES).max(1))
}

/// A tiny `ulimit` keeps three quarters, because the state needs some memory.
fn without_ordinary_stacks(limit: u64) -> u64 {
    limit - ORDINARY_STACKS_BYTES.min(limit / 4)
}

/// The kubelet gives this variable to every container.
fn is_in_pod() -> bool {
    std::env::var_os("KUBERNETES_SERVICE_HOST").is_some()
}

/// Returns the limit of the cgroups, or else the process's share of the machine.
///
/// A host is taken to be the replica's own. A node also runs other pods, often replicas of other services, and its
/// kubelet evicts those that use the most beyond their requests.
fn share_under(root: &Path, is_in_pod: bool) -> Option<u64> {
    let limit = process_limit_under(root, is_in_pod)?;
    let has_no_cgroup_limit = machine_figure(root, "MemTotal") == Some(limit);
    Some(if is_in_pod && has_no_cgroup_limit { limit / NODE_SHARES } else { limit })
}

/// Returns the least of the machine's memory and the cgroups' limits.
///
/// A soft limit counts only on a host, where an administrator has chosen it. A pod is sized by the limit in its spec.
fn process_limit_under(root: &Path, is_in_pod: bool) -> Option<u64> {
    let soft_limit = if is_in_pod { None } else { least_under(root, "MemTotal", Hierarchy::soft_limit_of) };
    limit_under(root).into_iter().chain(soft_limit).min()
}

/// Returns a size from `/proc/meminfo` in bytes.
fn machine_figure(root: &Path, name: &str) -> Option<u64> {
    let figures = fs::read_to_string(root.join("proc/meminfo")).ok()?;
    let kibibytes = field(&figures, name)?;
    Some(kibibytes << 10)
}

/// Returns the resource limits on this process's memory that are set.
fn address_space() -> impl Iterator<Item = u64> {
    [Resource::Data, Resource::As].into_iter().filter_map(|resource| getrlimit(resource).current)
}

fn available_under(root: &Path) -> Option<u64> {
    least_under(root, "MemAvailable", Hierarchy::left_in)
}

fn limit_under(root: &Path) -> Option<u64> {
    least_under(root, "MemTotal", Hierarchy::limit_of)
}

/// Returns the least of the machine's figure with this name and the figures of this process's cgroups.
fn least_under(root: &Path, name: &str, of_group: fn(&Hierarchy, &Path) -> Option<u64>) -> Option<u64> {
    let read = |path: &str| fs::read_to_string(root.join(path)).unwrap_or_default();
    let mut least = machine_figure(root, name);
    for line in read("proc/self/cgroup").lines() {
        let [_, controllers, path] = line.splitn(3, ':').collect::<Vec<_>>()[..] else { continue };
        for hierarchy in &HIERARCHIES {
            let is_in_hierarchy = controllers.split(',').any(|controller| controller == hierarchy.controller);
            if !is_in_hierarchy {
                continue;
            }
            // A container may see its own cgroup at the mount point, whatever its path is.
            let groups = Path::new(path.trim_start_matches('/')).ancestors();
            let figures = groups.filter_map(|group| of_group(hierarchy, &root.join(hierarchy.mount).join(group)));
            least = figures.chain(least).min();
        }
    }
    least
}

impl Hierarchy {
    fn limit_of(&self, group: &Path) -> Option<u64> {
        fs::read_to_string(group.join(self.limit)).ok()?.trim().parse().ok()
    }

    fn soft_limit_of(&self, group: &Path) -> Option<u64> {
        fs::read_to_string(group.join(self.soft_limit?)).ok()?.trim().parse().ok()
    }

    fn left_in(&self, group: &Path) -> Option<u64> {
        let read = |name: &str| fs::read_to_string(group.join(name)).ok();
        let limit = self.limit_of(group)?;
        let usage: u64 = read(self.usage)?.trim().parse().ok()?;
        let statistics = read("memory.stat").unwrap_or_default();
        let cache: u64 = self.cache.iter().filter_map(|name| field(&statistics, name)).sum();
        Some(limit.saturating_sub(usage.saturating_sub(cache)))
    }
}

/// Returns the number in the line that starts with `name`.
fn field(text: &str, name: &str) -> Option<u64> {
    text.lines().find_map(|line| {
        let mut words = line.split_whitespace();
        if words.next()?.trim_end_matches(':') != name {
            return None;
        }
        words.next()?.parse().ok()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn available_with(files: &[(&str, &str)]) -> Option<u64> {
        available_under(root_with(files).path())
    }

    fn root_with(files: &[(&str, &str)]) -> tempfile::TempDir {
        let root = tempfile::tempdir().unwrap();
        for (path, text) in files {
            let path = root.path().join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        }
        root
    }

    #[test]
    fn a_pod_without_a_limit_plans_with_a_quarter_of_its_node() {
        let share = |limit: &str, is_in_pod| {
            let root = root_with(&[
                ("proc/meminfo", "MemTotal: 800 kB\n"),
                ("proc/self/cgroup", "0::/\n"),
                ("sys/fs/cgroup/memory.max", limit),
            ]);
            share_under(root.path(), is_in_pod)
        };
        assert_eq!(share("max", true), Some(200 << 10));
        assert_eq!(share("max", false), Some(800 << 10));
        assert_eq!(share("700000", true), Some(700_000));
    }

    #[test]
    fn a_soft_limit_counts_on_a_host() {
        let share = |soft_limit: &str, is_in_pod| {
            let root = root_with(&[
                ("proc/self/cgroup", "0::/system.slice/lockstep.service\n"),
                ("sys/fs/cgroup/system.slice/lockstep.service/memory.max", "1000\n"),
                ("sys/fs/cgroup/system.slice/memory.high", soft_limit),
            ]);
            share_under(root.path(), is_in_pod)
        };
        assert_eq!(share("600\n", false), Some(600));
        assert_eq!(share("max\n", false), Some(1000));
        assert_eq!(share("600\n", true), Some(1000));
    }

    #[test]
    fn the_fullest_cgroup_counts_without_its_page_cache() {
        let files = [
            ("proc/meminfo", "MemTotal: 900 kB\nMemAvailable:   800 kB\n"),
            ("proc/self/cgroup", "0::/pod/replica\n"),
            ("sys/fs/cgroup/pod/replica/memory.max", "max\n"),
            ("sys/fs/cgroup/pod/replica/memory.current", "100\n"),
            ("sys/fs/cgroup/pod/memory.max", "1000\n"),
            ("sys/fs/cgroup/pod/memory.current", "900\n"),
            ("sys/fs/cgroup/pod/memory.stat", "anon 600\ninactive_file 200\nactive_file 100\n"),
        ];
        assert_eq!(available_with(&files), Some(400));
        assert_eq!(available_with(&files[..4]), Some(800 << 10));
        assert_eq!(available_with(&[]), None);
        assert_eq!(limit_under(root_with(&files).path()), Some(1000));
        assert_eq!(limit_under(root_with(&files[..4]).path()), Some(900 << 10));
    }

    #[test]
    fn a_container_finds_its_version_1_cgroup_at_the_mount_point() {
        let files = [
            ("proc/self/cgroup", "5:cpu,cpuacct:/pod/replica\n4:memory:/pod/replica\n"),
            ("sys/fs/cgroup/memory/memory.limit_in_bytes", "1000\n"),
            ("sys/fs/cgroup/memory/memory.usage_in_bytes", "700\n"),
            ("sys/fs/cgroup/memory/memory.stat", "inactive_file 1\ntotal_inactive_file 50\n"),
        ];
        assert_eq!(available_with(&files), Some(350));
    }
}
