"use strict";
// Draws the charts of the page from the JSON in #data. Text is set by textContent only.
(() => {
  const data = JSON.parse(document.getElementById("data").textContent);
  const left = 52, right = 14, top = 12, bottom = 36;
  const CLASSES = `4e79a7 f28e2b e15759 76b7b2 59a14f edc948 b07aa1 ff9da7 9c755f bab0ac
    a0cbe8 ffbe7d 8cd17d b6992d 499894 d37295 d4a6c8 79706e d7b5a6 2f4b7c`.split(/\s+/).map((hex) => `#${hex}`);
  // The controls outlive a reload in the tab's history, which a file on disk may use too.
  const logY = Boolean(data.curves[0]?.log);
  const state = { axis: "round", smooth: 0, logX: false, logY, shares: false, hidden: [], ...history.state };
  if (JSON.stringify(state.names) !== JSON.stringify(data.runs.map((run) => run.name))) state.hidden = [];
  state.names = data.runs.map((run) => run.name);
  const drawings = [];
  const draw = () => drawings.forEach((one) => one());
  const change = (values) => { history.replaceState(Object.assign(state, values), ""); draw(); };

  const add = (parent, name, properties = {}) =>
    parent.appendChild(Object.assign(document.createElement(name), properties));

  const shape = (parent, name, attributes = {}, text = "") => {
    const made = document.createElementNS("http://www.w3.org/2000/svg", name);
    for (const [key, value] of Object.entries(attributes)) made.setAttribute(key, value);
    made.textContent = text;
    return parent.appendChild(made);
  };

  const short = (value) => {
    const size = Math.abs(value);
    if (size >= 1e6 || (size && size < 1e-4)) return (+value.toPrecision(3)).toExponential().replace("+", "");
    return value.toLocaleString("en", { maximumSignificantDigits: 6 });
  };

  // Three digits, or as many as end with the second digit of a deviation.
  const rounded = (value, deviation) => {
    const size = deviation ? +deviation.toPrecision(2) : Math.abs(+value.toPrecision(3));
    const places = Math.max(0, (deviation ? 1 : 2) - Math.floor(Math.log10(size || 100)));
    const digits = { minimumFractionDigits: places, maximumFractionDigits: places };
    const text = (one) => (places > 6 || Math.abs(value) >= 1e6 ? short(one) : one.toLocaleString("en", digits));
    return deviation ? `${text(value)} ± ${text(deviation)}` : text(value);
  };

  const isRest = (run) => data.runs[run].colour === null;
  const colour = (run) => (isRest(run) ? "var(--rest)" : `var(--c${data.runs[run].colour})`);
  const many = data.runs.some((_, run) => isRest(run));
  const nameOf = (run) => (data.runs.length > 1 ? data.runs[run].name : "");
  const visible = (lines) => lines.filter((line) => !state.hidden.includes(line.run));

  // Maps values to pixels between `from` and `to`, and has round numbers as ticks.
  const scale = (values, from, to, log) => {
    const forward = log ? Math.log10 : (value) => value;
    const known = values.filter((value) => value !== null).map(forward).filter(Number.isFinite);
    let low = known.reduce((a, b) => Math.min(a, b), known[0] ?? 0);
    let high = known.reduce((a, b) => Math.max(a, b), low);
    const margin = high - low <= 1e-9 * Math.abs(high) ? Math.abs(high) / 10 || 0.5 : 0;
    [low, high] = [low - margin, high + margin];
    const place = (value) => (value === null ? NaN : from + ((forward(value) - low) / (high - low)) * (to - from));
    const count = Math.max(3, Math.min(8, Math.abs(to - from) / 45)), ticks = [];
    if (log && high - low >= 1) {
      const every = Math.ceil((high - low) / count), digits = high - low < count / 2.5 ? [1, 2, 5] : [1];
      for (let n = Math.floor(low); n <= high; n += every) ticks.push(...digits.map((digit) => digit * 10 ** n));
    } else {
      const [a, b] = log ? [10 ** low, 10 ** high] : [low, high], raw = (b - a) / count;
      const step = [1, 2, 5, 10].map((m) => m * 10 ** Math.floor(Math.log10(raw))).find((s) => s >= raw);
      for (let i = 0; i <= count; i++) ticks.push((Math.ceil(a / step) + i) * step + 0);
    }
    return Object.assign(place, { ticks: ticks.filter((tick) => (place(tick) - from) * (to - place(tick)) > -1) });
  };

  // A moving average that is not drawn towards zero at its start, as in TensorBoard.
  const smoothed = (values, weight) => {
    let sum = 0, total = 0;
    return values.map((value) => {
      if (value === null) return null;
      [sum, total] = [weight * sum + value, weight * total + 1];
      return sum / total;
    });
  };

  // A path through points, with a gap at those that have no place; `h0` makes a single point visible.
  const path = (points, joined = true) => {
    const known = points.map(([x, y]) => Number.isFinite(x + y));
    return points.map(([x, y], i) => {
      const at = `${x.toFixed(1)} ${y.toFixed(1)}`;
      return !known[i] ? "" : joined && known[i - 1] ? `L${at}` : `M${at}h0`;
    }).join("");
  };

  const frame = (parent, chart, whole) => {
    const figure = add(parent, "figure", { className: whole ? "whole" : "" });
    const caption = add(figure, "figcaption", { textContent: chart.title + (chart.unit ? `, ${chart.unit}` : "") });
    if (chart.setting) add(caption, "span", { textContent: `  ${chart.setting}` });
    const svg = shape(figure, "svg", { tabindex: 0, role: "img", "aria-label": chart.title });
    const legend = add(figure, "div", { className: "legend" });
    // Clears the chart and draws its axes.
    const axes = (xs, ys, label, logX, logY, names) => {
      const width = Math.max(svg.clientWidth, 200), height = whole && width > 700 && !chart.bars ? 360 : 240;
      svg.replaceChildren();
      svg.setAttribute("height", height);
      const x = scale(xs, left, width - right, logX), y = scale(ys, height - bottom, top, logY);
      for (const tick of y.ticks) {
        shape(svg, "line", { class: "grid", x1: left, x2: width - right, y1: y(tick), y2: y(tick) });
        shape(svg, "text", { x: left - 6, y: y(tick) + 4, "text-anchor": "end" }, short(tick));
      }
      for (const tick of x.ticks.filter((tick) => (!names && label !== "round") || Number.isInteger(tick))) {
        const text = names ? names[tick] : short(tick);
        shape(svg, "text", { x: x(tick), y: height - bottom + 16, "text-anchor": "middle" }, text);
      }
      shape(svg, "text", { x: (left + width - right) / 2, y: height - 4, "text-anchor": "middle" }, label);
      return { x, y, width, height };
    };
    const key = (background, name, value = "") => {
      const entry = add(legend, "span");
      add(entry, "i").style.background = background;
      entry.append(`${name} `);
      add(entry, "b", { textContent: value });
    };
    return { caption, svg, legend, axes, key };
  };

  const group = (svg, run) =>
    shape(svg, "g", { "data-run": run, class: isRest(run) ? "rest" : "", style: `color:${colour(run)}` });
  const restFirst = (lines) => [...lines].sort((a, b) => isRest(b.run) - isRest(a.run));
  const pick = (run, within = document) =>
    within.querySelectorAll("g[data-run]").forEach((g) => g.classList.toggle("picked", +g.dataset.run === run));
  const nearest = (values, distance) =>
    values.reduce((best, value, i) => (distance(value) < distance(values[best]) ? i : best), 0);
  const away = (a, b) => (Number.isFinite(a - b) ? Math.abs(a - b) : Infinity);

  const curves = (parent, chart, whole) => {
    const { svg, legend, axes, key } = frame(parent, chart, whole), controlled = parent.id === "curves";
    const resting = chart.xlabel ? 50 : null; // the median of the clients
    let lines, place, marks, label, at = null;
    drawings.push(() => {
      const weight = controlled ? state.smooth : 0, targets = chart.targets ?? [];
      label = chart.xlabel ?? (controlled ? state.axis : "round");
      lines = visible(chart.curves).map((curve) => ({
        run: curve.run, raw: curve.y, y: smoothed(curve.y, weight),
        deviation: curve.band, band: curve.band && smoothed(curve.band, weight),
        x: chart.xlabel ? curve.y.map((_, i) => i) : data.axes[curve.x][label],
      }));
      const least = parent.id === "counts" || parent.id === "costs" ? 0 : -Infinity;
      const edge = (line, sign) =>
        line.y.map((y, i) => (y === null ? null : Math.max(y + sign * (line.band?.[i] ?? 0), Math.min(y, least))));
      const ys = [...targets, ...lines.flatMap((line) => [...line.raw, ...edge(line, 1), ...edge(line, -1)])];
      if (least === 0) ys.push(0);
      place = axes(lines.flatMap((line) => line.x), ys, label, controlled && state.logX, controlled && state.logY);
      for (const line of restFirst(lines)) {
        const g = group(svg, line.run), points = (values) => values.map((y, i) => [place.x(line.x[i]), place.y(y)]);
        if (line.band && !isRest(line.run)) {
          const outline = [...points(edge(line, 1)), ...points(edge(line, -1)).reverse()];
          shape(g, "path", { class: "band", d: path(outline.filter(([x, y]) => Number.isFinite(x + y))) });
        }
        if (weight && !isRest(line.run)) shape(g, "path", { class: "line raw", d: path(points(line.raw)) });
        shape(g, "path", { class: line.y.length > 1 ? "line" : "line dots", d: path(points(line.y)) });
      }
      for (const target of targets.filter((target) => Number.isFinite(place.y(target)))) {
        const y = place.y(target);
        shape(svg, "line", { class: "at", x1: left, x2: place.width - right, y1: y, y2: y });
        shape(svg, "text", { x: left + 4, y: y + (y < 24 ? 14 : -5) }, `target ${short(target)} ${chart.unit}`);
      }
      marks = shape(svg, "g");
      read(null);
    });

    // Shows the values nearest to a pixel, or the last ones; of the runs without a colour, only the nearest.
    const read = (x, y) => {
      at = x;
      marks.replaceChildren();
      legend.replaceChildren();
      const found = lines.map((line) => {
        const i = x === null ? resting ?? line.x.length - 1 : nearest(line.x, (value) => away(place.x(value), x));
        return { run: line.run, x: line.x[i], y: line.y[i], deviation: line.deviation?.[i] };
      });
      const closest = x === null ? null : found[nearest(found, (one) => away(place.y(one.y), y ?? 0))];
      pick(lines.length > 1 && y !== undefined ? closest?.run : null, svg);
      const named = found.filter((one) => !isRest(one.run) && (!many || chart.title === data.curves[0]?.title));
      named.sort((a, b) => data.runs[a.run].colour - data.runs[b.run].colour);
      if (resting && !closest && named.length) add(legend, "span", { textContent: "median:" });
      for (const one of new Set([...named, ...(closest ? [closest] : [])])) {
        key(colour(one.run), nameOf(one.run), one.y === null ? "–" : rounded(one.y, one.deviation));
        const [cx, cy] = [place.x(one.x), place.y(one.y)];
        const style = `fill:${colour(one.run)}`;
        if (closest && Number.isFinite(cx + cy)) shape(marks, "circle", { cx, cy, r: 4, style });
      }
      const others = found.length - named.length;
      if (others && !closest) key("var(--rest)", `${others} ${named.length ? "other " : ""}runs; point at one`);
      if (!closest || !Number.isFinite(place.x(closest.x))) return;
      const line = place.x(closest.x), flipped = line > place.width / 2;
      shape(marks, "line", { class: "at", x1: line, x2: line, y1: top, y2: place.height - bottom });
      const where = { x: line + (flipped ? -6 : 6), y: place.height - bottom - 6 };
      const text = label === "round" || resting ? short(closest.x) : rounded(closest.x);
      shape(marks, "text", { ...where, "text-anchor": flipped ? "end" : "start" }, text);
    };

    const point = (event) => {
      const box = svg.getBoundingClientRect();
      read(event.clientX - box.left, event.clientY - box.top);
    };
    svg.onpointermove = svg.onpointerdown = point;
    svg.onpointerleave = () => read(null);
    svg.onkeydown = (event) => {
      const step = { ArrowLeft: -1, ArrowRight: 1 }[event.key];
      if (!step || !lines.length) return;
      event.preventDefault();
      const xs = lines[0].x.map(place.x), now = at === null ? xs.length : nearest(xs, (x) => away(x, at));
      read(xs[Math.min(Math.max(now + step, 0), xs.length - 1)]);
    };
  };

  const dots = (parent, chart) => {
    const { svg, legend, axes, key } = frame(parent, chart, false);
    drawings.push(() => {
      const runs = visible(chart.dots), xs = runs.flatMap((run) => run.x);
      const log = Math.min(...xs) > 0 && Math.max(...xs) > 30 * Math.min(...xs);
      const { x, y } = axes(xs, runs.flatMap((run) => run.y), chart.xlabel, log, false);
      legend.replaceChildren();
      for (const one of restFirst(runs)) {
        const points = one.x.map((size, i) => [x(size), y(one.y[i])]);
        shape(group(svg, one.run), "path", { class: "line dots", d: path(points, false) });
        if (!many && nameOf(one.run)) key(colour(one.run), nameOf(one.run));
      }
    });
  };

  const checkbox = (parent, text, name) => {
    const label = add(parent, "label");
    const box = add(label, "input", { type: "checkbox", checked: state[name] });
    box.onchange = () => change({ [name]: box.checked });
    label.append(text);
  };

  const bars = (parent, chart) => {
    const { caption, svg, axes, key } = frame(parent, chart, true), stacked = chart.bars.length > 1;
    const totals = chart.clients.map((_, i) => chart.bars.reduce((sum, [, counts]) => sum + counts[i], 0));
    if (stacked) checkbox(caption, " in %", "shares");
    if (stacked) chart.bars.forEach(([name], k) => key(CLASSES[k], name));
    drawings.push(() => {
      const shares = stacked && state.shares, xs = [-0.5, totals.length - 0.5];
      const { x, y } = axes(xs, shares ? [0, 100] : [0, ...totals], chart.xlabel, false, false, chart.clients);
      chart.clients.forEach((client, i) => {
        let below = 0;
        chart.bars.forEach(([name, counts], k) => {
          if (!counts[i]) return;
          const above = below + (shares ? (100 * counts[i]) / totals[i] : counts[i]);
          const box = { x: x(i - 0.42), width: x(0.84) - x(0), y: y(above), height: y(below) - y(above) };
          const text = `client ${client}: ${counts[i]} ${stacked ? `of ${totals[i]} have label ` : ""}${name}`;
          shape(shape(svg, "rect", { ...box, fill: CLASSES[k] }), "title", {}, text);
          below = above;
        });
      });
    });
  };

  const controls = (parent) => {
    const used = data.curves.flatMap((chart) => chart.curves.map((curve) => data.axes[curve.x]));
    const names = Object.keys(used[0]).filter((name) => used.every((axes) => name in axes));
    // The unit after the comma grows while a run is going.
    state.axis = names.find((name) => name.split(",")[0] === state.axis.split(",")[0]) ?? "round";
    if (names.length > 1) {
      const select = add(add(parent, "label", { textContent: "x axis" }), "select");
      for (const name of names) add(select, "option", { textContent: name, selected: name === state.axis });
      select.onchange = () => { change({ axis: select.value }); select.blur(); };
    }
    const range = { type: "range", min: 0, max: 0.98, step: 0.02, value: state.smooth };
    const slider = add(add(parent, "label", { textContent: "smoothing" }), "input", range);
    slider.oninput = () => change({ smooth: +slider.value });
    checkbox(parent, "log x", "logX");
    checkbox(parent, "log y", "logY");
  };

  const sortable = (table) => {
    const body = table.tBodies[0], heads = [...table.tHead.rows[0].cells], rows = [...body.rows];
    const sort = ([column, sign]) => {
      const order = (a, b) => {
        const [x, y] = [a, b].map((row) => +row.cells[column].dataset.number);
        const [s, t] = [a, b].map((row) => row.cells[column].textContent);
        if (isNaN(x) !== isNaN(y)) return isNaN(x) - isNaN(y); // runs without a number come last either way
        return sign * (isNaN(x) ? s.localeCompare(t, "en", { numeric: true }) : x - y);
      };
      body.append(...[...rows].sort(order));
      heads.forEach((head, i) => { head.ariaSort = i !== column ? null : sign > 0 ? "ascending" : "descending"; });
    };
    heads.forEach((head, column) => {
      head.onclick = () => {
        change({ sort: [column, state.sort?.[0] === column ? -state.sort[1] : -1] });
        sort(state.sort);
      };
    });
    if (heads[state.sort?.[0]]) sort(state.sort);
    for (const row of rows) {
      const run = +row.dataset.run, box = row.querySelector("input");
      box.checked = !state.hidden.includes(run);
      box.onchange = () => change({ hidden: state.hidden.filter((i) => i !== run).concat(box.checked ? [] : run) });
      row.onpointerenter = () => pick(run);
      row.onpointerleave = () => pick(null);
    }
  };

  // Reloads unless the user is choosing something, and keeps what is scrolled and unfolded.
  const live = () => {
    const boxes = [document.scrollingElement, ...document.querySelectorAll(".wide")];
    const folds = [...document.querySelectorAll("details")], title = (fold) => fold.firstChild.textContent;
    for (const fold of folds) fold.open = state.open?.[title(fold)] ?? fold.open;
    boxes.forEach((box, i) => state.scroll?.[i] && box.scrollTo(...state.scroll[i]));
    history.replaceState(Object.assign(state, { scroll: null }), "");
    history.scrollRestoration = data.reload ? "manual" : "auto";
    if (!data.reload) return;
    setInterval(() => {
      if (document.querySelector("select:focus, input:active") || String(getSelection())) return;
      const open = Object.fromEntries(folds.map((fold) => [title(fold), fold.open]));
      history.replaceState({ ...state, open, scroll: boxes.map((box) => [box.scrollLeft, box.scrollTop]) }, "");
      location.reload();
    }, 1000 * data.reload);
  };

  if (data.curves.length) controls(document.getElementById("controls"));
  for (const section of ["curves", "clients", "costs", "counts"]) {
    data[section].forEach((chart, i, all) => {
      const whole = section === "curves" && i === 0 && all[1]?.title !== chart.title;
      (chart.bars ? bars : chart.dots ? dots : curves)(document.getElementById(section), chart, whole);
    });
  }
  document.querySelectorAll("#runs").forEach(sortable);
  draw();
  live();
  addEventListener("resize", draw);
})();
