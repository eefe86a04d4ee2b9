package main

// The component leaves the driver out, because package machinetest would bring its own time zones.
func main() {}
