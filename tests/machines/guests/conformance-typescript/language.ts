/** Cases in which compiled `async` code and the SDK's globals must behave as Node.js does. */

async function collect<T>(items: AsyncIterable<T>): Promise<T[]> {
  const all = [];
  for await (const item of items) all.push(item);
  return all;
}

async function* numbers(steps: unknown[] = []): AsyncGenerator<number, string> {
  try {
    for (let number = 1; number < 5; number++) yield await number;
    return "end";
  } finally {
    steps.push(await "unlock", await "credit");
  }
}

async function* delegate(steps: unknown[]): AsyncGenerator<number> {
  try {
    steps.push(yield* numbers(steps));
  } finally {
    steps.push(await "outer");
  }
}

/** Compiled packages have names like those of the build's helpers. */
const __asyncGenerator = () => "own";
const { now } = Date;

export const LANGUAGE: Record<string, () => unknown> = {
  async "shared generator"() {
    const shared = numbers();
    return (await Promise.all([collect(shared), collect(shared)])).flat().sort();
  },
  async "generator cleanup"() {
    const [left, thrown, ended] = [[], [], []] as [unknown[], unknown[], unknown[]];
    for await (const _ of delegate(left)) break;
    const generator = delegate(thrown);
    await generator.next();
    await generator.throw("error").catch((error) => thrown.push(error));
    await collect(delegate(ended));
    return [left.join(), thrown.join(), ended.join()];
  },
  async "returned promise"() {
    const steps: unknown[] = [];
    const fail = async () => {
      steps.push(await "é🦀");
      throw "failed";
    };
    const source = {
      async *items(): AsyncGenerator<number, unknown> {
        function plain(): number {
          return 1;
        }
        try {
          yield plain();
          return steps.length < 0 || fail();
        } catch (error) {
          steps.push(error);
          return;
        } finally {
          steps.push("unlock");
        }
      },
    };
    await collect(source.items());
    const stopped = source.items();
    await stopped.next();
    await stopped.return(fail());
    return steps.join();
  },
  "ordinary delegation"() {
    function* inner(): Generator<number, number> {
      yield* new Set([1, 2]);
      return 3;
    }
    function* outer(): Generator<number> {
      yield* [yield* inner()];
    }
    return [...outer()];
  },
  "forgotten step": () => void numbers().throw(new Error("oops")),
  async "loop after failure"() {
    const results = [];
    for (const fails of [true, false]) {
      try {
        for await (const _ of numbers()) if (fails) throw "failed";
        results.push("done");
      } catch (error) {
        results.push(error);
      }
    }
    return results;
  },
  "using after failure"() {
    const results = [];
    for (const fails of [true, false]) {
      try {
        using _ = null;
        if (fails) throw "failed";
      } catch (error) {
        results.push(error);
      }
    }
    return results;
  },
  "kinds of function"() {
    const arrow = async ({ a } = { a: 1 }) => a;
    return [collect, arrow, arrow.bind(null), numbers, () => async () => 1, __asyncGenerator].map(
      (f) => `${f.constructor.name} ${Reflect.get(f, Symbol.toStringTag)} ${f instanceof collect.constructor}`,
    );
  },
  globals: () => [new Date().constructor === Date, now(), new Date().getHours(), __asyncGenerator()],
  "text in parts"() {
    const decoder = new TextDecoder();
    const bytes = [...new TextEncoder().encode("\ufeffé\ufeff🦀"), 0xc3];
    return escape(
      bytes.map((byte) => decoder.decode(Uint8Array.of(byte), { stream: true })).join("") + decoder.decode(),
    );
  },
};
