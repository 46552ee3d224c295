// The blocks that are pictures. dagre places the nodes of graphs, and uPlot draws charts.

import { address, html, number, svg } from "./dom.js";

const NODE_HEIGHT = 46, CHAR_WIDTH = 7.6, NAME_CHARS_MAX = 30, CHART_HEIGHT = 150, ARROW = 11;
const SCALE_MIN = 0.75; // a smaller graph would be hard to read, so it scrolls

let dagre, uPlot;

/** Loads the libraries that `blocks` need. So the first view does not wait for others. */
export async function prepare(blocks) {
  if (blocks.some((block) => block?.kind === "graph")) dagre ??= await import("./vendor/dagre.esm.js");
  if (blocks.some((block) => block?.kind === "chart")) uPlot ??= (await import("./vendor/uPlot.min.js")).default;
}

const shortened = (text) => (text.length > NAME_CHARS_MAX ? `${text.slice(0, NAME_CHARS_MAX - 1)}…` : text);

function layout(nodes, edges, rankdir) {
  const placed = new dagre.graphlib.Graph().setGraph({ rankdir, nodesep: 14, edgesep: 10, ranksep: 60, marginx: 20, marginy: 20 });
  nodes.forEach(({ link, round }, at) => {
    const width = Math.max(round ? 136 : 184, shortened(link.text).length * CHAR_WIDTH + 32);
    placed.setNode(String(at), { width, height: NODE_HEIGHT });
  });
  for (const [from, to] of edges) placed.setEdge(String(from), String(to), {});
  dagre.layout(placed);
  return placed;
}

/** From left to right if that fits into `room`, and otherwise in the direction that is narrower. */
function fitting(nodes, edges, room) {
  const across = layout(nodes, edges, "LR");
  if (across.graph().width * SCALE_MIN <= room) return across;
  const down = layout(nodes, edges, "TB");
  return down.graph().width < across.graph().width ? down : across;
}

/**
 * The line of an edge, from the side of one node to the side of the other. dagre reserves a waypoint for it in each rank of
 * nodes that it passes. The line follows these points, and bends only between ranks. So it never touches another node.
 */
function route(placed, from, to) {
  const [along, beside, size] = placed.graph().rankdir === "LR" ? ["x", "y", "width"] : ["y", "x", "height"];
  const [a, b] = [placed.node(String(from)), placed.node(String(to))], way = Math.sign(b[along] - a[along]);
  const nodes = placed.nodes().map((name) => placed.node(name));
  const reach = (point) => Math.max(0, ...nodes.filter((node) => Math.abs(node[along] - point[along]) < 1).map((node) => node[size] / 2));
  const port = (node) => ({ ...node, [beside]: node[beside] + (way < 0 ? 13 : 0) }); // the two directions do not share a port
  const waypoints = [port(a), ...placed.edge(String(from), String(to)).points.slice(1, -1).filter(reach), port(b)];
  const at = (waypoint, position) => (along === "x" ? `${position},${waypoint.y}` : `${waypoint.x},${position}`);
  const bends = waypoints.slice(1).map((waypoint, index) => {
    const last = waypoints[index], start = last[along] + way * reach(last), end = waypoint[along] - way * (reach(waypoint) + ARROW + 2);
    return `L${at(last, start)}C${at(last, (start + end) / 2)} ${at(waypoint, (start + end) / 2)} ${at(waypoint, end)}`;
  });
  const d = `M${at(waypoints[0], a[along] + way * (a[size] / 2 - 6))}${bends.join("")}L${at(waypoints.at(-1), b[along] - way * (b[size] / 2 + ARROW))}`;
  return { d, isBackward: way < 0 };
}

export function graph({ nodes, edges }, chosen) {
  const room = document.querySelector("#blocks").clientWidth;
  const shape = JSON.stringify([room, nodes.map((node) => node.link.text), edges.map((edge) => edge.slice(0, 2))]);
  if (chosen.shape !== shape) Object.assign(chosen, { shape, placed: fitting(nodes, edges, room) });
  const { placed } = chosen, { width, height } = placed.graph();
  const drawn = nodes.map(({ link, detail = "", tone = "", round }, at) => {
    const { x, y, width: own } = placed.node(String(at));
    const next = edges.filter(([from]) => from === at).map(([, to]) => nodes[to].link.text).join(", ");
    const label = `${link.text} ${detail}${next && `, leads to ${next}`}`;
    return svg("a", { href: address(link), class: `node ${tone} ${round ? "round" : ""}`, "aria-label": label },
      svg("rect", { x: x - own / 2, y: y - NODE_HEIGHT / 2, width: own, height: NODE_HEIGHT, rx: round ? NODE_HEIGHT / 2 : 8 }),
      svg("text", { x, y: y - 3 }, shortened(link.text)), " ",
      svg("text", { x, y: y + 13, class: "detail" }, detail));
  });
  const arrow = svg("marker", { id: "arrow", viewBox: "0 0 8 8", refX: 0, refY: 4, markerWidth: ARROW, markerHeight: ARROW, markerUnits: "userSpaceOnUse", orient: "auto" },
    svg("path", { d: "M0,0L8,4L0,8z" }));
  const lines = edges.map(([from, to, flows]) => {
    const { d, isBackward } = route(placed, from, to);
    return svg("path", { class: `edge ${flows ? "flows" : ""} ${isBackward ? "backward" : ""}`, d, "marker-end": "url(#arrow)" },
      svg("title", {}, `${nodes[from].link.text} → ${nodes[to].link.text}`));
  });
  const fit = width * SCALE_MIN <= room ? "graph fits" : "graph";
  return svg("svg", { class: fit, width, height, viewBox: `0 0 ${width} ${height}` }, svg("defs", {}, arrow), lines, drawn);
}

export function quorum({ nodes, durable_lsn, caption }, cell) {
  // The bars show the end of the log, where the nodes differ.
  const lsns = nodes.map((node) => node.lsn), high = Math.max(durable_lsn, ...lsns), low = Math.min(durable_lsn, ...lsns);
  const top = (lsn) => (!lsn ? 100 : high === low ? 16 : 76 - (60 * (lsn - low)) / (high - low));
  const bar = ({ name, status, lsn }) => html("li", { class: status.tone ?? false },
    svg("svg", { viewBox: "0 0 100 100", preserveAspectRatio: "none", "aria-hidden": "true" },
      svg("rect", { class: "room", x: 22, width: 56, y: 0, height: 100 }),
      svg("rect", { class: "held", x: 22, width: 56, y: top(lsn), height: 100 - top(lsn) }),
      svg("line", { x1: 0, x2: 100, y1: top(durable_lsn), y2: top(durable_lsn) })),
    html("strong", {}, name), html("span", {}, `LSN ${number(lsn)}`), cell(status));
  const zones = [...new Set(nodes.map((node) => node.location))].map((location) =>
    html("div", { class: "zone" }, html("h3", {}, location), html("ul", {}, nodes.filter((node) => node.location === location).map(bar))));
  return html("figure", { class: "quorum" }, html("div", { class: "zones" }, zones), html("figcaption", {}, `Quorum line: ${caption}`));
}

export function chart({ title, times_s, values }, chosen) {
  const summary = `${title}: now ${number(values.at(-1) ?? 0)}, at most ${number(Math.max(0, ...values))}`;
  const place = html("div", { "data-foreign": true });
  if (chosen.plot?.root.isConnected) {
    chosen.plot.setData([times_s, values]);
  } else {
    const grey = "#7d8696", axis = { stroke: grey, grid: { stroke: `${grey}26`, width: 1 }, ticks: { show: false } };
    const clock = new Intl.DateTimeFormat(undefined, { timeStyle: "short" });
    chosen.close?.();
    const plot = (chosen.plot = new uPlot({
      width: 300,
      height: CHART_HEIGHT,
      cursor: { y: false, drag: { x: false } },
      scales: { y: { range: (_plot, _low, high) => [0, high * 1.1 || 1] } },
      axes: [{ ...axis, size: 28, space: 110, values: (_plot, ticks) => ticks.map((tick) => clock.format(tick * 1000)) }, axis],
      series: [{}, { label: title, stroke: "#5b6cf0", fill: "#5b6cf02b", width: 2, points: { show: false } }],
    }, [times_s, values], place));
    const sizes = new ResizeObserver(() => place.clientWidth && plot.setSize({ width: place.clientWidth, height: CHART_HEIGHT }));
    sizes.observe(place);
    chosen.close = () => (sizes.disconnect(), plot.destroy());
  }
  return html("div", { class: "chart", role: "img", "aria-label": summary }, place);
}
