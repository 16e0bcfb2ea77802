// What uses the disks.

/** @import { View } from "./types.js" */
import { get } from "./api.js";
import { h } from "./dom.js";
import { bytes, percent, whole } from "./format.js";
import { buttons, card, soft, table, volumeLink } from "./widgets.js";

/**
 * The subject is a pool, or empty for all disks.
 * @type {View}
 */
export const space = {
  async body(pool, overview) {
    const found = await get("space", { pool });
    const parts = Object.entries({
      "Volumes and their snapshots": found.volume_bytes,
      "Deleted volumes that snapshots or clones keep": found.deleted_bytes,
      Trash: found.trash_bytes,
      "Leftover replicas": found.leftover_bytes,
      "Overhead and recent writes": found.overhead_bytes,
    });
    const offline = found.offline_free_bytes ?? 0;
    let start = 0;
    const bars = parts.map(([, size], at) => {
      const width = (size * 100) / (found.capacity_bytes || 1);
      start += width;
      return h("rect", { class: `part-${at}`, x: start - width, width, height: 1 });
    });
    const legend = parts.map(([name, size], at) =>
      h("li", {}, h("span", { class: `swatch part-${at}` }), `${name}: `, h("strong", {}, bytes(size))),
    );
    const pools = ["", ...overview.pools.map(({ name }) => name)].map((name) =>
      h("a", { href: `#space/${name}`, "aria-current": name === pool && "true" }, name ? `Pool ${name}` : "All disks"),
    );
    const rows = found.largest.map((v) => [
      volumeLink(v),
      v.claim ?? "–",
      [v.kind, v.clones?.length ? soft(`Clones: ${v.clones.join(", ")}`) : null],
      whole(v.snapshots),
      bytes(v.used_bytes),
    ]);
    return [
      buttons(pools),
      card(
        `${bytes(found.used_bytes)} of ${bytes(found.capacity_bytes)} used (${percent(found.used_bytes, found.capacity_bytes)} %), over all replicas`,
        h("svg", { class: "parts", viewBox: "0 0 100 1", preserveAspectRatio: "none", "aria-hidden": "true" }, bars),
        h(
          "ul",
          { class: "legend" },
          legend,
          h(
            "li",
            {},
            h("span", { class: "swatch free" }),
            "Free: ",
            h("strong", {}, bytes(Math.max(0, found.capacity_bytes - found.used_bytes - offline))),
            offline > 0 && `, and ${bytes(offline)} on offline disks`,
          ),
        ),
        found.trash_bytes > 0 && buttons(h("a", { href: "#trash" }, "Review the trash")),
      ),
      table(
        "Largest volumes",
        [["Volume", "name"], ["Claim", "name"], ["Kind"], ["Snapshots", "number"], ["Used", "number"]],
        rows,
        "None.",
      ),
    ];
  },
};
