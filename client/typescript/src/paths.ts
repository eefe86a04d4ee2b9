/** Reads routes from the type `paths` that openapi-typescript generates from a service's /v1/openapi.json. */

type Kind = "call" | "query";
type Json<Body> = { content: { "application/json": Body } };
type NameIn<Path, K extends Kind> = Path extends `/v1/${K}/${infer Name}` ? Name : never;
type Operation<Paths, K extends Kind, Name extends string> = Paths[`/v1/${K}/${Name}` & keyof Paths];

/** The names of the calls or of the queries. */
export type RouteOf<Paths, K extends Kind> = NameIn<keyof Paths, K>;

export type RequestOf<Paths, K extends Kind, Name extends string> =
  Operation<Paths, K, Name> extends { post: { requestBody: Json<infer Body> } } ? Body : never;

export type ReplyOf<Paths, K extends Kind, Name extends string> =
  Operation<Paths, K, Name> extends { post: { responses: { 200: Json<infer Body> } } } ? Body : never;

/** Any name for a client without `Paths`, and none otherwise. */
export type AnyRoute<Paths> = unknown extends Paths ? string : never;

/** The body is optional if it needs no field. */
export type BodyAnd<Body, Options> =
  Record<never, never> extends Body ? [body?: Body, options?: Options] : [body: Body, options?: Options];
