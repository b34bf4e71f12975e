// Headless Chromium, by its debugging protocol on file descriptors 3 and 4.

import { spawn } from 'node:child_process';
import { mkdtempSync, rmSync } from 'node:fs';
import { tmpdir } from 'node:os';
import { join } from 'node:path';

export const pause = (milliseconds) => new Promise((done) => setTimeout(done, milliseconds));

/** A browser with one page. `told` hears of events; `failures` gets errors of scripts and refused resources. */
export async function open(failures, told = () => {}, moreFlags = []) {
  const profile = mkdtempSync(join(tmpdir(), 'kelson-ui-'));
  const flags = ['--headless=new', '--no-sandbox', '--disable-gpu', '--hide-scrollbars', '--font-render-hinting=none', '--remote-debugging-pipe',
    '--no-first-run', '--disable-background-networking', '--disable-component-update', '--disable-sync', '--disable-quic',
    '--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1, EXCLUDE localhost'];
  const browser = spawn('chromium', [...flags, ...moreFlags, `--user-data-dir=${profile}`, 'about:blank'], { stdio: ['ignore', 'ignore', 'ignore', 'pipe', 'pipe'] });
  const ended = new Promise((done) => browser.once('exit', done));
  const waiting = new Map();
  let rest = '';
  browser.stdio[4].setEncoding('utf8').on('data', (text) => {
    const answers = (rest + text).split('\0');
    rest = answers.pop();
    for (const answer of answers.map(JSON.parse)) {
      waiting.get(answer.id)?.(answer);
      waiting.delete(answer.id);
      if (answer.method === 'Runtime.exceptionThrown') failures.push(answer.params.exceptionDetails.exception?.description ?? answer.params.exceptionDetails.text);
      // Members that cannot be reached are told by the page itself.
      if (answer.method === 'Log.entryAdded' && answer.params.entry.source === 'security') failures.push(answer.params.entry.text);
      if (answer.method) told(answer.method, answer.params);
    }
  });
  let calls = 0;
  let sessionId;
  async function tell(method, params = {}) {
    const id = ++calls;
    const answered = new Promise((done) => waiting.set(id, done));
    browser.stdio[3].write(`${JSON.stringify({ id, method, params, sessionId })}\0`);
    const { result, error } = await answered;
    if (error) throw new Error(`${method}: ${error.message}`);
    return result;
  }
  const evaluate = async (expression) => {
    const { result, exceptionDetails } = await tell('Runtime.evaluate', { expression, returnByValue: true, awaitPromise: true });
    if (exceptionDetails) throw new Error(exceptionDetails.exception?.description ?? exceptionDetails.text);
    return result.value;
  };
  /** Waits until an expression holds, for at least a minute before it gives up. */
  const holds = async (expression) => {
    for (let left = 600; left; left--) {
      // An evaluation fails while the page reloads.
      if (await evaluate(expression).catch(() => false)) return true;
      await pause(100);
    }
    return false;
  };
  const { targetInfos } = await tell('Target.getTargets');
  ({ sessionId } = await tell('Target.attachToTarget', { targetId: targetInfos.find(({ type }) => type === 'page').targetId, flatten: true }));
  for (const domain of ['Page', 'Runtime', 'Log']) await tell(`${domain}.enable`);
  return {
    tell, evaluate, holds,
    shows: (text) => holds(`document.body?.innerText.includes(${JSON.stringify(text)})`),
    hides: (text) => holds(`document.body?.innerText.includes(${JSON.stringify(text)}) === false`),
    resize: ([width, height]) => tell('Emulation.setDeviceMetricsOverride', { width, height, deviceScaleFactor: 1, mobile: width < 760 }),
    colour: (value) => tell('Emulation.setEmulatedMedia', { features: [{ name: 'prefers-color-scheme', value }] }),
    picture: async (options = {}) => Buffer.from((await tell('Page.captureScreenshot', { format: 'png', ...options })).data, 'base64'),
    async close() {
      await Promise.race([tell('Browser.close').catch(() => browser.kill()), pause(2000)]);
      // It writes to its profile until it has ended.
      const limit = setTimeout(() => browser.kill('SIGKILL'), 10000);
      await ended;
      clearTimeout(limit);
      await pause(500);
      rmSync(profile, { recursive: true, force: true, maxRetries: 5 });
    },
  };
}
