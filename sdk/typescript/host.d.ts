/** The import that componentize-qjs provides for the `host` interface of `machine.wit`. */
declare module "lockstep:machine/host@0.1.0" {
  const host: import("./context.ts").Host & { abort(message: Uint8Array): never };
  export default host;
}
