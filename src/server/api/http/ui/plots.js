// What is drawn: lines over the last hour, the store as a map of its prefixes, and tables.

const SVG = 'http://www.w3.org/2000/svg';

/** An element with properties and children. */
export function make(tag, properties = {}, ...children) {
  const element = document.createElement(tag);
  for (const [name, value] of Object.entries(properties)) {
    if (name.startsWith('aria-') || name === 'role') element.setAttribute(name, value);
    else element[name] = value;
  }
  element.append(...children.filter((child) => child !== null));
  return element;
}

/** A table in an element, or what it means that there are no rows. A cell is text, an element, or a text with a smaller one. */
export function rowsIn(place, heads, rows, empty) {
  const cell = (one) => make('td', {}, ...(Array.isArray(one) ? [one[0], make('small', {}, one[1])] : [one]));
  if (!rows.length) return place.replaceChildren(make('p', { className: 'quiet' }, empty));
  const focused = [...place.querySelectorAll('button')].indexOf(document.activeElement);
  const head = make('thead', {}, make('tr', {}, ...heads.map((text) => make('th', {}, text))));
  place.replaceChildren(make('table', {}, head, make('tbody', {}, ...rows.map((row) => make('tr', {}, ...row.map(cell))))));
  if (focused >= 0) place.querySelectorAll('button')[focused]?.focus();
}

/** Replaces the middle of a long text with an ellipsis, because keys often differ only at the end. */
export function shorten(text, lengthMax = 96) {
  const characters = [...text];
  if (characters.length <= lengthMax) return text;
  const half = Math.floor((lengthMax - 1) / 2);
  return `${characters.slice(0, half).join('')}…${characters.slice(-half).join('')}`;
}

function draw(tag, attributes) {
  const element = document.createElementNS(SVG, tag);
  for (const [name, value] of Object.entries(attributes)) element.setAttribute(name, value);
  return element;
}

// ---- Figures with their units. ----

const short = (value) => (value >= 100 || value === 0 ? value.toFixed(0) : value >= 10 ? value.toFixed(1) : value.toFixed(2)).replace(/\.0+$/, '');

function scaled(value, step, units) {
  let at = 0;
  while (Math.abs(value) >= step * 0.9995 && at < units.length - 1) {
    value /= step;
    at++;
  }
  return `${short(value)}${units[at]}`;
}

export const count = (value) => (value < 10000 ? Number(value.toFixed(value < 10 ? 1 : 0)).toLocaleString('en') : scaled(value, 1000, ['', ' k', ' M', ' G']));
export const bytes = (value) => scaled(value, 1000, [' B', ' kB', ' MB', ' GB', ' TB']);
export const seconds = (value) => (value < 1 ? scaled(value * 1e6, 1000, [' µs', ' ms', ' s']) : `${short(value)} s`);
const perSecond = (value) => `${count(value)}/s`;
const bytesPerSecond = (value) => `${bytes(value)}/s`;
const percent = (value) => `${short(value * 100)}%`;

export function age(inSeconds) {
  const [size, unit] = [[86400, 'd'], [3600, 'h'], [60, 'min']].find(([size]) => inSeconds >= size * 2) ?? [1, 's'];
  return `${Math.max(0, Math.floor(inSeconds / size))} ${unit}`;
}

/** Formats a Unix time in UTC, as the commands accept it. */
export const timestamp = (unixSeconds) => new Date(Math.floor(unixSeconds) * 1000).toISOString().replace('.000', '');

// ---- Lines. ----

const PLOTS = [
  ['Writes', perSecond, { puts: 'puts_per_second', deletes: 'deletes_per_second', transactions: 'txns_per_second' }],
  ['Reads and events', perSecond, { ranges: 'ranges_per_second', 'watch events': 'events_per_second' }],
  ['Write latency', seconds, { p50: 'put_p50_seconds', p99: 'put_p99_seconds' }],
  ['WAL fsync latency', seconds, { p50: 'fsync_p50_seconds', p99: 'fsync_p99_seconds' }],
  ['Apply latency', seconds, { p50: 'apply_p50_seconds', p99: 'apply_p99_seconds' }],
  ['Traffic', bytesPerSecond, { 'from clients': 'received_bytes_per_second', 'to clients': 'sent_bytes_per_second', 'to WAL': 'log_bytes_per_second' }],
  ['CPU (% of one core)', percent, { used: 'cpu_cores' }],
  ['Memory and disk', bytes, { memory: 'memory_bytes', 'files on disk': 'disk_bytes' }],
  ['Watchers and leases', count, { watchers: 'watchers', 'slow watchers': 'slow_watchers', leases: 'leases' }],
];

/** A round figure that is no less, so that lines do not jump with each sample. */
function above(most) {
  if (!(most > 0)) return 1;
  const power = 10 ** Math.floor(Math.log10(most));
  return [1, 2, 5, 10].find((step) => step * power >= most) * power;
}

/** Plots in an element; `show` draws a history. The time that is pointed at in one is shown in all. */
export function plotsIn(place) {
  let history = null;
  let pointed = null;
  const plots = PLOTS.map(([title, unit, lines]) => {
    const svg = draw('svg', { viewBox: '0 0 1000 100', preserveAspectRatio: 'none', 'aria-hidden': 'true' });
    for (const y of [1, 50, 99]) svg.append(draw('line', { x1: 0, x2: 1000, y1: y, y2: y, class: 'grid' }));
    const cursor = draw('line', { y1: 0, y2: 100, class: 'cursor', visibility: 'hidden' });
    const drawn = Object.entries(lines).map(([label, name], at) => {
      const path = draw('path', { class: `line line-${at}` });
      const fill = at === 0 ? draw('path', { class: 'fill fill-0' }) : null;
      const value = make('b');
      return { name, path, fill, value, label: make('span', { className: `key key-${at}` }, `${label} `, value) };
    });
    svg.append(...drawn.flatMap(({ fill, path }) => [fill, path]).filter(Boolean), cursor);
    const [top, begin, end] = [make('span', { className: 'top' }), make('span'), make('span')];
    const area = make('div', { className: 'area', tabIndex: 0, role: 'img', 'aria-label': title }, svg);
    const plot = make('figure', { className: 'panel plot' },
      make('figcaption', {}, make('h3', {}, title), top, make('div', { className: 'legend' }, ...drawn.map(({ label }) => label))),
      area, make('div', { className: 'times' }, begin, end));
    area.addEventListener('pointermove', (event) => {
      const box = area.getBoundingClientRect();
      point(Math.round(((event.clientX - box.left) / box.width) * (history.times.length - 1)));
    });
    area.addEventListener('pointerleave', () => point(null));
    area.addEventListener('blur', () => point(null));
    area.addEventListener('keydown', (event) => {
      const step = { ArrowLeft: -1, ArrowRight: 1, Escape: null }[event.key];
      if (step === undefined || !history) return;
      event.preventDefault();
      point(step === null ? null : (pointed ?? history.times.length - 1) + step);
    });
    return { unit, drawn, cursor, top, begin, end, area, plot, title };
  });
  place.replaceChildren(...plots.map(({ plot }) => plot));

  function point(at) {
    if (!history?.times.length) return;
    pointed = at === null ? null : Math.min(Math.max(at, 0), history.times.length - 1);
    plots.forEach(tell);
  }

  /** Says the values at the time that is pointed at, else the newest. */
  function tell({ unit, drawn, cursor, end, area, title }) {
    const last = history.times.length - 1;
    const at = pointed ?? last;
    for (const { name, value } of drawn) {
      const figure = history.figures[name][at];
      value.textContent = figure === null || figure === undefined ? '–' : unit(figure);
    }
    const x = last ? (at / last) * 1000 : 1000;
    cursor.setAttribute('visibility', pointed === null ? 'hidden' : 'visible');
    cursor.setAttribute('x1', x);
    cursor.setAttribute('x2', x);
    end.textContent = pointed === null && !history.isStale ? 'now' : new Date(history.times[at] * 1000).toLocaleTimeString();
    area.setAttribute('aria-label', `${title}: ${drawn.map(({ label }) => label.textContent).join(', ')}`);
  }

  return (shown) => {
    history = shown;
    const last = Math.max(history.times.length - 1, 1);
    for (const plot of plots) {
      const all = plot.drawn.flatMap(({ name }) => history.figures[name]).filter((value) => value !== null);
      const top = above(all.reduce((most, value) => Math.max(most, value), 0));
      for (const { name, path, fill } of plot.drawn) {
        let [steps, under] = ['', ''];
        let pen = 'M';
        let x = 0;
        history.figures[name].forEach((value, at) => {
          if (value === null) {
            if (pen === 'L') under += `L${x} 99Z`;
            pen = 'M';
            return;
          }
          x = ((at / last) * 1000).toFixed(1);
          const y = (99 - (value / top) * 98).toFixed(1);
          // A point without neighbours is drawn, too.
          steps += `${pen}${x} ${y}${pen === 'M' ? 'h.1' : ''}`;
          under += pen === 'M' ? `M${x} 99L${x} ${y}` : `L${x} ${y}`;
          pen = 'L';
        });
        path.setAttribute('d', steps);
        fill?.setAttribute('d', pen === 'L' ? `${under}L${x} 99Z` : under);
      }
      plot.top.textContent = all.length ? `0 – ${plot.unit(top)}` : '';
      plot.begin.textContent = history.times.length ? `${age(Date.now() / 1000 - history.times[0])} ago` : 'The first samples arrive within 20 s.';
      if (history.times.length) tell(plot);
    }
  };
}

// ---- The map. ----

/** Divides a rectangle among items by `weight`, in tiles as square as possible (Bruls, Huizing, van Wijk). */
function divide(items, width, height) {
  const all = items.reduce((sum, { weight }) => sum + weight, 0);
  const tiles = [];
  let [left, top, wide, high] = [0, 0, width, height];
  let rest = items.map((item) => ({ ...item, area: (item.weight / all) * width * height }));
  const worst = (row, side) => {
    const sum = row.reduce((total, { area }) => total + area, 0);
    return Math.max(...row.map(({ area }) => Math.max((side * side * area) / (sum * sum), (sum * sum) / (side * side * area))));
  };
  while (rest.length) {
    const side = Math.min(wide, high);
    let taken = 1;
    while (taken < rest.length && worst(rest.slice(0, taken + 1), side) <= worst(rest.slice(0, taken), side)) taken++;
    const row = rest.slice(0, taken);
    const thick = row.reduce((total, { area }) => total + area, 0) / side;
    let along = 0;
    for (const item of row) {
      const long = item.area / thick;
      tiles.push(wide >= high
        ? { ...item, left, top: top + along, wide: thick, high: long }
        : { ...item, left: left + along, top, wide: long, high: thick });
      along += long;
    }
    if (wide >= high) [left, wide] = [left + thick, wide - thick];
    else [top, high] = [top + thick, high - thick];
    rest = rest.slice(taken);
  }
  return tiles;
}

/** Draws rows of the usage table, each with its `bytes`, its `rate` in writes per second, and `choose` for a click. */
export function mapIn(place, rows) {
  place.classList.remove('empty');
  const shown = rows.filter((one) => one.bytes > 0).toSorted((a, b) => b.bytes - a.bytes);
  const most = Math.max(1, ...shown.map(({ rate }) => rate));
  // The smallest stay large enough to be hit.
  const least = shown.reduce((sum, one) => sum + one.bytes, 0) / 250;
  const weighed = shown.map((one) => ({ ...one, weight: Math.max(one.bytes, least) }));
  const tiles = divide(weighed, place.clientWidth, place.clientHeight).map((tile) => {
    const facts = [bytes(tile.bytes), tile.rate > 0 && `${count(tile.rate)} writes/s`].filter(Boolean);
    const { name } = tile;
    const button = make('button', { type: 'button', title: `${shorten(name)}\n${facts.join(' · ')}`, className: 'tile', 'aria-label': `${name}: ${facts.join(', ')}` });
    // Where there is little room the first segment, such as /registry, says least.
    if (tile.wide > 50 && tile.high > 24) button.append(make('b', {}, name.length * 8 + 14 < tile.wide ? name : name.replace(/^\/?[^/]+(?=\/.)/, '…')));
    if (tile.wide > 70 && tile.high > 50) button.append(make('span', {}, tile.wide > 170 ? facts.join(' · ') : facts[0]));
    Object.assign(button.style, { left: `${tile.left}px`, top: `${tile.top}px`, width: `${tile.wide - 3}px`, height: `${tile.high - 3}px` });
    button.style.setProperty('--heat', `${Math.round((Math.log1p(tile.rate) / Math.log1p(most)) * 55)}%`);
    button.addEventListener('click', () => tile.choose?.());
    return button;
  });
  const focused = [...place.children].indexOf(document.activeElement);
  place.replaceChildren(...(tiles.length ? tiles : [make('p', { className: 'quiet' }, 'No keys.')]));
  if (focused >= 0) place.children[focused]?.focus();
}
