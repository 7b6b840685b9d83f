/**
 * The tests that `npm test` leaves out, because they run clusters, QEMUs or other programs, or simulate large
 * clusters, for minutes. `npm run test:all` runs them, and so does CI.
 */
export const LONG_TESTS = [
  "test/simulation/points/points.test.ts",
  "test/e2e/*.test.ts",
  "test/fuzz/*.test.ts",
  "test/interop/*.test.ts",
  "test/model/guard/*.test.ts",
  "test/testnet/**/*.test.ts",
  "test/node/data/attachment/qmp/*.test.ts",
  "test/node/data/hypervisor/qemu/*.test.ts",
  "test/node/data/hypervisor/libvirt/contract.test.ts",
  "test/node/data/leases/leases.test.ts",
  "test/node/fuse/fuse.test.ts",
  "test/node/data/hypervisor/recorded-streams.test.ts",
  "test/node/data/hypervisor/wasm/wasm-hypervisor.test.ts",
  "test/node/control/cluster/cluster.test.ts",
  "test/storage/level-store.test.ts",
  "test/storage/metadata-crash.test.ts",
  "test/page/cluster.test.ts",
  "test/page/large.test.ts",
  "test/simulation/churn/*.test.ts",
  "test/simulation/membership/scenarios.test.ts",
  "test/node/control/placement/hostile.test.ts",
];
