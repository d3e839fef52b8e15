// swift-tools-version:5.9
import PackageDescription

let package = Package(
    name: "Chat",
    platforms: [.macOS(.v12)],
    dependencies: [.package(name: "RoostSDK", path: "../swift")],
    targets: [.executableTarget(name: "Chat", dependencies: ["RoostSDK"])]
)
