// The JSON of the server: the fields of view.rs, explain.rs, reports.rs and actions/ that the page
// uses.

export type Child = Node | string | null | undefined | false | Child[];
export type Attributes = Record<string, string | number | boolean | null | undefined>;
export type Values = Record<string, string>;
/** An object that the page shows by name, and acts on by id. An older leader omits some ids. */
export type Named = { id?: string; name: string };
/** The fixed fields of a form. */
export type Given = Record<string, Named>;
/** A title and a class. */
export type Column = [string, string?];

/** A part of the page, selected by the URL's fragment. */
export interface View {
  /** Controls that survive a refresh, so that typing goes on. */
  tools?: (refresh: () => void) => Element;
  /** `subject` follows the first slash of the fragment. */
  body: (subject: string, overview: Overview) => Promise<Child[]>;
  /** The body without a leader. */
  alone?: (subject: string) => Promise<Child[]>;
}

export interface Rates {
  read_iops: number;
  write_iops: number;
  read_bytes_per_second: number;
  write_bytes_per_second: number;
  read_ms: number;
  write_ms: number;
  read_p99_ms: number;
  write_p99_ms: number;
  in_flight: number;
}

export interface Sample extends Rates {
  unix_ms: number;
}

export interface Alert {
  name: string;
  severity: string;
  firing: boolean;
  seconds: number;
  summary: string;
  subjects: string[];
  count: number;
  action?: string;
}

export interface Overview {
  unix_ms: number;
  release: string;
  leader_id: number;
  in_touch: boolean;
  members: { id: number; address: string; silent_seconds: number | null }[];
  volumes: { ok: number; degraded: number; waiting: number; attached: number };
  nodes: { alive: number; silent: number };
  disks: { alive: number; silent: number; failed: number };
  capacity_bytes: number;
  used_bytes: number;
  pools: {
    name: string;
    disks: number;
    volumes: number;
    capacity_bytes: number;
    used_bytes: number;
    provisioned_bytes: number;
  }[];
  activity: Rates;
  health?: "ok" | "degraded" | "impaired";
  alerts: Alert[];
}

export interface Member {
  id: number;
  release: string;
  problem: string | null;
  members: { id: number; address: string; reached: boolean }[];
  last_known: { age_seconds: number; overview: Overview } | null;
}

export interface Disk {
  id: string;
  path: string;
  state: string;
  service: string;
  capacity_bytes: number;
  used_bytes: number;
  replicas: number;
  activity: Rates;
  bad_blocks_found: number;
}

export interface CacheShortage {
  node: string;
  path: string;
  miss_percent: number;
  active_bytes: number;
  cache_bytes: number;
  needed_cache_bytes: number;
}

export interface StorageNode {
  id: string;
  name: string;
  zone: string;
  state: string;
  silent_seconds: number | null;
  service: string;
  disks: Disk[];
}

export interface Replica {
  disk_id: string;
  node: string;
  path: string;
  state: string;
  groups: number;
  used_bytes: number;
  rebuild: { percent: number; left_seconds: number | null } | null;
}

export interface Volume {
  id: string;
  name: string;
  pool: string;
  size_bytes: number;
  used_bytes: number;
  health: string;
  health_reason?: string;
  claim?: string | null;
  attached_to: string[];
  labels: Values;
  activity: Rates;
  replicas: Replica[];
  offline_disk_ids?: string[];
}

export interface Limits {
  read_iops: number;
  write_iops: number;
  read_bytes_per_second: number;
  write_bytes_per_second: number;
  burst_seconds: number;
}

export interface Share {
  snapshot_id?: string;
  unique_bytes: number;
  unique_bytes_with_replicas: number;
}

export interface Snapshot {
  id: string;
  name: string;
  volume: string;
  volume_id?: string;
  clones?: number;
  size_bytes: number;
  created_unix_ms: number;
  state: string;
  group: string | null;
}

export interface Backup {
  id: string;
  volume: string;
  volume_id: string;
  volume_gone: boolean;
  claim: string | null;
  size_bytes: number;
  snapshot_unix_ms: number;
  schedule: string | null;
}

export interface Schedule {
  id?: string;
  name: string;
  cron: string;
  volume: string | null;
  labels: Values;
  keep: number;
  keep_for?: string | null;
  backup_to: string | null;
  paused: boolean;
  next_unix_ms: number | null;
  succeeded_unix_ms: number | null;
  last: { due_unix_ms: number; outcome: string; message: string } | null;
}

export interface LogEvent {
  kind: string;
  name: string;
  /** Empty or absent if an earlier release recorded it. */
  sentence?: string;
  object: string;
  detail: string;
  caller: string | null;
  user: string | null;
  outcome: string | null;
  count: number;
  first_unix_ms: number;
  last_unix_ms: number;
  ended_unix_ms: number | null;
  volumes: string[];
}

export interface Events {
  events: LogEvent[];
  total: number;
}

/** The responses of `api/v1/`, by path. */
export interface Responses {
  overview: Overview;
  member: Member;
  history: { samples: Sample[] };
  upgrade: { summary: string };
  nodes: { nodes: StorageNode[]; cache_shortages?: CacheShortage[] };
  volumes: { total: number; page: number; page_size: number; volumes: Volume[] };
  volume: Volume & {
    kind: string;
    pods: string[] | null;
    snapshots: Snapshot[];
    waits: { operation: string; disk: string | null; seconds: number; waits_for: string; way_out: string }[];
    settings?: { replicas: number; min_replicas: number; limits: Limits };
  };
  "volume-space": { head: Share; snapshots: Share[]; missing: { group: number; reason: string }[] };
  rebuilds: {
    waiting: number;
    unplaced: number;
    unplaced_reason: string;
    total: number;
    rebuilds: (Replica & { volume: string })[];
  };
  audit: {
    entries: {
      unix_ms: number;
      role: string;
      name: string;
      user: string | null;
      method: string;
      sentence?: string;
      object: string;
      outcome: string;
      why: string;
    }[];
  };
  snapshots: { total: number; snapshots: Snapshot[] };
  schedules: { schedules: Schedule[] };
  backups: { backups: Backup[] | null; problem: string | null };
  mirrors: {
    mirrors: {
      name: string;
      volumes: string[];
      role: string;
      peer_role: string | null;
      state: string;
      problem: string | null;
      lag_ms: number;
      interval_seconds: number;
      last_transfer_bytes: number | null;
    }[];
  };
  trash: {
    total: number;
    volumes: {
      id: string;
      name: string;
      claim: string | null;
      health: string;
      size_bytes: number;
      used_bytes: number;
      deleted_unix_ms: number;
      expires_unix_ms: number;
    }[];
  };
  events: Events;
  "member/events": Events;
  space: {
    capacity_bytes: number;
    used_bytes: number;
    volume_bytes: number;
    deleted_bytes: number;
    trash_bytes: number;
    leftover_bytes: number;
    overhead_bytes: number;
    offline_free_bytes?: number;
    largest: {
      id: string;
      name: string;
      claim: string | null;
      kind: string;
      snapshots: number;
      clones?: string[];
      used_bytes: number;
    }[];
  };
}

export interface Field {
  name: string;
  label: string;
  hint: string;
  required: boolean;
  switch: boolean;
}

export interface Catalog {
  forms: { action: string; title: string; fields: Field[] }[];
  user: string | null;
  /** Why this page cannot act. */
  read_only: string | null;
}

export interface Plan {
  command: string;
  destroys: { what: string; name: string } | null;
  kubectl: string | null;
  note: string | null;
}

export interface Task {
  id: number;
  title: string;
  command: string;
  state: "running" | "done" | "failed" | "cancelled";
  cancel_requested: boolean;
  stop_command: string | null;
  started_unix_ms: number;
  ended_unix_ms: number | null;
  progress: string | null;
  output: string[];
  file: string | null;
}
